"""The files of docs/network.md#service-discovery, with the programs that they are for.

These run on the box, in the lab's network or in that of a node. consul-template has no package: see
versions.py.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.steps import dns
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import host, images, versions
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.rig.pages import printed
from tests.lab.standins import repositories

ADDRESSES = {"server-c": "10.10.6.76", "worker-c": "10.10.6.77"}
PAGE = "network.md"
PACKAGES = {
    "haproxy": "/usr/sbin/haproxy",
    "nginx-light": "/usr/sbin/nginx",
    "prometheus": "/usr/bin/prometheus",
}
#: It answers with its host name, so that answers of two nodes differ, and as `/metrics`, too.
ANSWER = r"""
mkdir /www
echo "name{host=\"$(hostname)\"} 1" >/www/metrics
httpd -f -p 80 -h /www
"""
SETTLE_S = 30
SOON = "scrape_interval: 1s\n    scrape_timeout: 1s"

Query = Callable[[str], list[dict[str, Any]]]


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    """A server and a worker with a container each, and both answer the box by DNS."""
    host.prepare(packages=PACKAGES)
    file = cluster.cluster_file(
        lab, servers=1, join=[ADDRESSES["server-c"]], dns={"clients": [GATEWAY]}
    )
    archive = lab.serve(images.box_archive())
    machines = cluster.make(lab, file, ADDRESSES)
    repositories.install(machines[0], ("prometheus-node-exporter",))
    with cluster.ready(machines):
        for machine in machines:
            machine.sh(f"curl -sSf {archive} | docker load", timeout_s=60)
            start(machine)
        yield machines


def start(machine: Machine) -> None:
    machine.run(
        *("docker", "run", "--detach", "--name=web", f"--hostname={machine.name}"),
        *("--publish=8080:80", "--env=SERVICE_NAME=web", "--label=SERVICE_TAGS=metrics"),
        *(cluster.BOX_IMAGE, "sh", "-c", ANSWER),
    )


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[None]:
    """A program on the box, for as long as the block runs."""
    with subprocess.Popen(
        list(map(str, command)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)  # consul-template passes SIGTERM on


def inside(machine: Machine) -> tuple[str, ...]:
    """What puts a command of the box into a machine's network."""
    return ("nsenter", f"--net=/proc/{machine.leader}/ns/net", "--")


def wait_served(ask: tuple[str, ...], names: set[str]) -> None:
    """Wait until these hosts and no others answer, in turn."""

    def is_served() -> bool | Waiting:
        answers = [host.run(*ask, check=False).stdout for _ in range(6)]
        found = set(re.findall(r'host="([^"]+)"', "".join(answers)))
        return (found == names and all(answers)) or Waiting(answers)

    wait_until(is_served, SETTLE_S, f"answers of {names}")


def assert_follows(pair: list[Machine], ask: tuple[str, ...]) -> None:
    """Both nodes answer; then the one that is left; then both again."""
    names = {machine.name for machine in pair}
    wait_served(ask, names)
    pair[1].run("docker", "rm", "--force", "web")
    wait_served(ask, {pair[0].name})
    start(pair[1])
    wait_served(ask, names)


def test_haproxy_outside_the_cluster_follows_a_service(
    lab: Lab, pair: list[Machine], tmp_path: Path
) -> None:
    changes = {"10.10.0.11": pair[0].address, "10.10.0.12": pair[1].address, ":80\n": ":8088\n"}
    file = tmp_path / "haproxy.cfg"
    file.write_text(printed(PAGE, "# /etc/haproxy/haproxy.cfg", changes))
    outside = ("nsenter", f"--net={lab.netns_path}", "--")
    with running(*outside, "haproxy", "-db", "-f", file):
        assert_follows(pair, (*outside, "curl", "-sf", f"http://{GATEWAY}:8088/metrics"))


def test_haproxy_on_a_node_follows_a_service(pair: list[Machine], tmp_path: Path) -> None:
    alone = {"10.10.0.11:8600\n    nameserver two 10.10.0.12:8600": f"{dns.ADDRESS}:53"}
    file = tmp_path / "haproxy.cfg"
    file.write_text(printed(PAGE, "# /etc/haproxy/haproxy.cfg", alone))
    here = inside(pair[0])
    with running(*here, "haproxy", "-db", "-f", file):
        assert_follows(pair, (*here, "curl", "-sf", "http://127.0.0.1/metrics"))


def test_nginx_with_consul_template_follows_a_service(pair: list[Machine], tmp_path: Path) -> None:
    program = versions.consul_template()
    if program is None:
        pytest.skip("no consul-template is named to the lab")
    template = tmp_path / "web.ctmpl"
    template.write_text(printed(PAGE, "# /etc/nginx/web.ctmpl", {"listen 80;": "listen 8089;"}))
    site = tmp_path / "web.conf"
    site.write_text("")
    nginx = ("nginx", "-p", tmp_path, "-c", tmp_path / "nginx.conf")
    (tmp_path / "nginx.conf").write_text(
        f"pid {tmp_path}/pid; error_log {tmp_path}/log; events {{}} daemon off;\n"
        f"http {{ access_log off; include {site}; }}\n"
    )
    reload = " ".join(map(str, (*nginx, "-s", "reload")))
    here = inside(pair[0])
    with (
        running(*here, *nginx),
        running(*here, program, "-template", f"{template}:{site}:{reload}"),
    ):
        assert_follows(pair, (*here, "curl", "-sf", "http://127.0.0.1:8089/metrics"))


@contextlib.contextmanager
def prometheus(machine: Machine, directory: Path, more_jobs: str = "") -> Iterator[Query]:
    """Run Prometheus on a node by the page's file; gives what has it answer a query."""
    file = directory / "prometheus.yml"
    text = printed(PAGE, "# /etc/prometheus/prometheus.yml", {"scrape_interval: 15s": SOON})
    file.write_text(text + more_jobs)
    here = inside(machine)
    address = "127.0.0.1:9099"
    options = (f"--config.file={file}", f"--storage.tsdb.path={directory}/data")

    def query(text: str) -> list[dict[str, Any]]:
        ask = ("curl", "-sf", f"http://{address}/api/v1/query", "--data-urlencode")
        answer = host.run(*here, *ask, f"query={text}", check=False)
        return list(json.loads(answer.stdout)["data"]["result"]) if answer.stdout else []

    servers = directory / "resolv.conf"  # those of a node, in place of the box's
    servers.write_text(f"nameserver {dns.ADDRESS}\n")
    script = f'mount --bind {servers} /etc/resolv.conf; exec "$@"'
    as_there = (*here, "unshare", "--mount", "sh", "-c", script, "sh")
    with running(*as_there, "prometheus", *options, f"--web.listen-address={address}"):
        yield query


def test_prometheus_on_a_node_scrapes_all_nodes(pair: list[Machine], tmp_path: Path) -> None:
    with prometheus(pair[0], tmp_path) as query:

        def scraped() -> bool | Waiting:
            found = {row["metric"]["host"] for row in query("name")}
            return found == {machine.name for machine in pair} or Waiting(found)

        wait_until(scraped, SETTLE_S, "both nodes to be scraped")


def test_debians_node_exporter_serves_the_agents_metrics(
    pair: list[Machine], tmp_path: Path
) -> None:
    """With the two queries of docs/monitoring.md."""
    server = pair[0]
    job = f"  - job_name: node\n    {SOON}\n    static_configs: [{{targets: [127.0.0.1:9100]}}]\n"
    days, stopped = (printed("monitoring.md", words) for words in ("/ 86400", "> 120"))
    with prometheus(server, tmp_path, job) as query:
        rows = wait_until(lambda: query(days), 60, "the certificates")
        assert min(round(float(row["value"][1])) for row in rows) == 90
        for name in ("state", "step_state", "ready_seconds"):
            wait_until(functools.partial(query, f"nodeagent_{name}"), 60, name)
        assert query(stopped) == []
        server.sh(f"systemctl stop nodeagent; touch --date '-3 min' {paths.METRICS}")
        try:
            wait_until(lambda: query(stopped), SETTLE_S, "the agent to be missed")
        finally:
            server.sh("systemctl start nodeagent")
