"""An owner who changes things that do no harm is never bothered.

A week of such changes is made on the furnished pair (owners_pair.py). After each, when all works
again by the proofs, `diagnose` has to say OK on both nodes. Only after some is a baseline recorded,
so most are judged against an older one. Stopping or draining by hand is no ordinary change: that
is reported as a warning (test_random_changes.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

from tests.lab.clusters import cluster, owners_pair
from tests.lab.clusters.owners_pair import IMAGE, ROLES, Node, create_service, docker_run
from tests.lab.faults.damage_draws import is_alarm, record_baseline
from tests.lab.faults.owners_damages.damage import RESTART_ENGINE, write
from tests.lab.observers.diagnosis import diagnose
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.standins.owners_outside import PACKAGE


@dataclass(frozen=True)
class Change:
    what: str
    role: str
    script: str


REBOOT = "reboot"
APT = "DEBIAN_FRONTEND=noninteractive apt-get -y"
UPDATE = "docker service update --quiet --no-resolve-image"
DEPLOY = "docker stack deploy --detach=false --resolve-image never -c /root/blog.yml blog"
STACK = f"""\
version: "3.8"
services:
  pages:
    image: {IMAGE}
    command: sleep 9999999
    init: true
    deploy: {{replicas: 2, endpoint_mode: dnsrr, update_config: {{monitor: 1s}}}}"""
WIKI_UP = f"""
docker network create wiki_default
for part in db app; do
    docker run -d --init --name wiki-$part-1 --network wiki_default --restart unless-stopped \\
        --label com.docker.compose.project=wiki --label com.docker.compose.service=$part \\
        -v wiki_$part:/data {IMAGE} sleep 9999999
done
"""
WIKI_DOWN = """
docker stop wiki-app-1 wiki-db-1
docker rm wiki-app-1 wiki-db-1
docker network rm wiki_default
"""
TIMER = f"""
{write("/etc/systemd/system/backup.service", "[Service]")}
echo 'ExecStart=tar -cf /srv/data/backup.tar /etc/fstab' >>/etc/systemd/system/backup.service
printf '[Timer]\\nOnCalendar=daily\\n[Install]\\nWantedBy=timers.target\\n' \\
    >/etc/systemd/system/backup.timer
systemctl enable --now backup.timer
systemctl start backup
"""
NFT = """
nft add table inet filter
nft 'add chain inet filter input { type filter hook input priority 0; }'
nft add rule inet filter input tcp dport '{ 23, 111 }' drop
"""
SCRATCH = """
mkdir /mnt/scratch
echo 'tmpfs /mnt/scratch tmpfs size=64m,noexec 0 0' >>/etc/fstab
systemctl daemon-reload
mount /mnt/scratch
"""
NO_SCRATCH = "umount /mnt/scratch; sed -i /scratch/d /etc/fstab; systemctl daemon-reload"
SYSCTL = "/etc/sysctl.d/70-tuning.conf"
RESOLVED = "/etc/systemd/resolved.conf.d/quiet.conf"

WEEK: Mapping[str, tuple[Change, ...]] = {
    "monday": (
        Change("a package", "worker", f"{APT} update; {APT} install {PACKAGE}=1"),
        Change("a user", "server", "useradd -m -G docker anna; echo welcome >/etc/motd"),
        Change("a stack", "server", f"{write('/root/blog.yml', STACK)}; {DEPLOY}"),
        Change("a command that succeeds", "worker", f"docker run {IMAGE} true"),
        Change("a command that fails", "worker", f"! docker run --name once {IMAGE} false"),
    ),
    "tuesday": (
        Change("a closed port", "server", "iptables -A INPUT -p tcp --dport 3306 -j DROP"),
        Change("a banned address", "worker", "iptables -I DOCKER-USER -s 203.0.113.7 -j DROP"),
        Change("a table of nftables", "worker", NFT),
        Change(
            "kernel settings",
            "server",
            f"{write(SYSCTL, 'net.core.somaxconn = 8192')}; sysctl -p {SYSCTL}; "
            "sysctl -w net.ipv4.tcp_keepalive_time=600",
        ),
        Change("more tasks", "server", "docker service scale --detach blog_pages=3"),
        Change("a project of Compose", "worker", WIKI_UP),
    ),
    "wednesday": (
        Change("a rolling update", "server", f"{UPDATE} --env-add VERSION=2 catalog"),
        Change("a new mount", "worker", SCRATCH),
        Change("a timer", "server", TIMER),
        Change(
            "a host and a route",
            "worker",
            (f"echo 10.20.0.5 nas >>/etc/hosts; ip route add 10.20.0.0/16 via {GATEWAY}"),
        ),
        Change("the project down", "worker", WIKI_DOWN),
        Change("the project up again", "worker", WIKI_UP),
    ),
    "thursday": (
        Change("an upgrade", "worker", f"{APT} update; {APT} upgrade"),
        Change(
            "a container anew", "server", f"docker rm -f ledger; {docker_run('ledger', '-e A=2')}"
        ),
        Change("a container restarted", "worker", "docker restart storefront metrics"),
        Change(
            "a setting of the resolver",
            "server",
            f"printf '[Resolve]\\nLLMNR=no\\n' >{RESOLVED}; systemctl restart systemd-resolved",
        ),
        Change("a service", "server", create_service("preview", 9200, "--replicas 1")),
        Change("the stack again", "server", f"sed -i s/9999999/8888888/ /root/blog.yml; {DEPLOY}"),
    ),
    "friday": (
        Change("no tasks", "server", "docker service scale --detach blog_pages=0"),
        Change("a service removed", "server", "docker service rm preview"),
        Change("containers removed", "worker", "docker rm -f wiki-app-1 wiki-db-1 once"),
        Change("the mount removed", "worker", NO_SCRATCH),
        Change("the package removed", "worker", f"{APT} purge {PACKAGE}"),
        Change("tidying up", "worker", "docker system prune -f; apt-get clean"),
    ),
    "saturday": (
        Change("the stack removed", "server", "docker stack rm blog"),
        Change("the Engine restarted", "worker", RESTART_ENGINE),
        Change("a reboot", "worker", REBOOT),
    ),
    "sunday": (Change("a reboot", "server", REBOOT),),
}
#: At the end of these days the baseline of both nodes is recorded.
BASELINE_DAYS = ("tuesday", "wednesday")

#: Prints what of the Swarm's is still on its way.
UNSETTLED = """
docker service ls --format '{{.Name}} {{.Replicas}}' | grep -vE ' ([0-9]+)/\\1$' || :
docker service inspect -f '{{with .UpdateStatus}}{{.State}}{{end}}' $(docker service ls -q) |
    grep updating || :
"""


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[dict[str, Node]]:
    with owners_pair.furnished(lab) as pair:
        yield {role: owners_pair.node(pair, role) for role in ROLES}


def test_diagnose_says_ok_after_each_ordinary_change(nodes: dict[str, Node]) -> None:
    machines = [node.machine for node in nodes.values()]
    said = alarms(nodes, "the furnishing")
    for machine in machines:
        assert record_baseline(machine)
    for day, changes in WEEK.items():
        for change in changes:
            make(change, nodes[change.role].machine)
            said += alarms(nodes, f"{day}, {change.what} on the {change.role}")
        if day in BASELINE_DAYS:
            for machine in machines:
                assert record_baseline(machine)
    assert not said, "\n".join(said)


def make(change: Change, machine: Machine) -> None:
    if change.script != REBOOT:
        machine.sh(change.script, timeout_s=90)
        return
    machine.reboot()
    machine.wait_booted()
    cluster.wait_ready([machine])


def alarms(nodes: dict[str, Node], occasion: str) -> list[str]:
    """Wait until a change has settled; return what `diagnose` says then, where that is not OK."""

    def is_settled() -> bool | Waiting:
        done = nodes["server"].shell(UNSETTLED)
        return Waiting(done.stdout + done.stderr) if done.stdout or done.stderr else True

    wait_until(is_settled, 90, f"the Swarm to settle after {occasion}")
    for node in nodes.values():
        node.wait_working(90)
    with ThreadPoolExecutor() as pool:
        verdicts = list(pool.map(decided_verdict, nodes.values()))
    return [
        f"after {occasion}, the {role} says: {verdict['sentence']}"
        for role, verdict in zip(nodes, verdicts, strict=True)
        if verdict["outcome"] != "ok"
    ]


def decided_verdict(node: Node) -> dict[str, Any]:
    """Return the first verdict that is OK, a warning or a failure."""

    def verdict() -> dict[str, Any] | Waiting:
        _, answer = diagnose(node.machine)
        is_decided = is_alarm(answer) or answer["verdict"]["outcome"] == "ok"
        return dict(answer["verdict"]) if is_decided else Waiting(answer["verdict"])

    return wait_until(verdict, 120, f"diagnose to decide on {node.machine.name}")
