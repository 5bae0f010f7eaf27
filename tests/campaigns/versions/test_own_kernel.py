"""What needs IPVS, ESP or cgroup v2, beyond the journey `readme`: on User-Mode Linux."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import images, metadata, pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.scenarios.mtu import SIZE, carrying, fetched, set_mtu, wait_mtu

#: A file of that size, and a page that says who has asked for it.
SITE = (
    f"sh -c 'mkdir -p /www/cgi-bin; cd /www; yes | head -c {SIZE} >file; "
    'printf "#!/bin/sh\\necho; echo \\$REMOTE_ADDR\\n" >cgi-bin/who; chmod +x cgi-bin/who; '
    "httpd -f -p 0.0.0.0:80'"
)
#: The web server of a container whose health page is the user-data of the machine below it.
REDIRECT = r"""
mkdir -p /www/cgi-bin
cat > /www/cgi-bin/health <<'END'
#!/bin/sh
printf 'HTTP/1.0 302 Found\r\nLocation: http://169.254.169.254/metadata/v1/user-data\r\n\r\n'
END
chmod +x /www/cgi-bin/health
exec httpd -f -p 80 -h /www
"""


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    """A server and a worker on a network of 1450 bytes."""
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(cluster.PAIR))
    machines = cluster.make(lab, file, cluster.PAIR, own_kernel=True)
    for machine in machines:
        set_mtu(machine, 1450)
    with cluster.ready(machines):
        cluster.on_all(machines, f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        yield machines


def test_ingress_and_an_encrypted_overlay_carry_full_packets(lab: Lab, pair: list[Machine]) -> None:
    """Also what a service sees of its client, through ingress and with a port of the host."""
    server, worker = pair

    def ask(url: str, timeout_s: int = 60) -> str:
        return lab.run("curl", "-sm", str(timeout_s), url, check=False, timeout_s=90).stdout

    def wait_answer(url: str) -> str:
        return wait_until(lambda: ask(url, 10).strip(), 180, f"{url} to answer")

    create = "docker service create -d --no-resolve-image --stop-signal KILL --name web"
    server.sh(f"{create} -p 81:80 --constraint node.role==worker {cluster.BOX_IMAGE} {SITE}")
    by_server = f"http://{server.address}:81"  # whose Engine passes it on to the worker
    for mtu in (1450, 1400):
        # The note stands for the ten minutes after which the agent would write it.
        worker.sh(f"ip link set host0 mtu {mtu}; echo {mtu} >{paths.OWN_MTU}")
        with carrying(lab, mtu):
            wait_mtu(pair, mtu)
            assert fetched(server, worker, f"secret{mtu}", "-o encrypted") == SIZE
            assert wait_answer(f"{by_server}/cgi-bin/who") != GATEWAY
            assert len(ask(f"{by_server}/file")) == SIZE
    with carrying(lab, 1399):
        assert len(ask(f"{by_server}/file", 10)) < SIZE / 100, "full packets go that way"

    proxy = pages.printed("network.md", "mode=host", {"IMAGE": f"{cluster.BOX_IMAGE} {SITE}"})
    server.sh(proxy.replace("create", "create -d --no-resolve-image", 1))
    assert wait_answer(f"http://{worker.address}/cgi-bin/who") == GATEWAY


def test_a_health_check_does_not_reach_the_metadata_service(lab: Lab, pair: list[Machine]) -> None:
    """systemd keeps Consul from it, and not the machine's other programs. That takes cgroup v2."""
    server = pair[0]
    metadata.serve(lab)
    server.sh("curl -sS -m 20 http://169.254.169.254/")
    server.run(
        *("docker", "run", "--detach", "--name=away", "--publish=8085:80"),
        *("--env=SERVICE_NAME=away", "--env=SERVICE_CHECK_HTTP=/cgi-bin/health"),
        *("--env=SERVICE_CHECK_INTERVAL=1s", "--env=SERVICE_CHECK_TIMEOUT=5s"),
        *(cluster.BOX_IMAGE, "sh", "-c", REDIRECT),
    )

    def is_refused() -> bool | Waiting:
        # Not the catalogue, which hears of a check's output minutes later (check_update_interval).
        answer = cluster.ask_consul(server, "agent/checks")
        checks = [each for each in json.loads(answer).values() if each["ServiceName"] == "away"]
        # An answer of the service would be shown under the URL of the container.
        return any("169.254.169.254" in each["Output"] for each in checks) or Waiting(checks)

    wait_until(is_refused, 120, "a check that was redirected in vain")
