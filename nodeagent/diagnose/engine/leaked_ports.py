"""Checks for published ports that the Engine keeps for a container that is gone."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.find_data_root import DATA_ROOT
from nodeagent.diagnose.engine.findings import REQUIRES_SOCKET
from nodeagent.diagnose.engine.ingress_sandbox import ingress_addresses
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.machine.docker.dockerd import NETWORK_DB
from nodeagent.shared.findings import Check, Facts, Finding, warning

# A line of `ps` with the seconds for which a docker-proxy has run, its protocol, its port, and the
# address to which it forwards.
DOCKER_PROXY_LINE = re.compile(
    r" *(\d+) \S*docker-proxy .*-proto (\w+) .*-host-port (\d+) .*-container-ip (\S+)"
)
CONTAINER_START_S = 60.0  # a port that is younger may belong to a container that is just starting


def _leaked_ports(context: Context) -> dict[str, int]:
    """Return the ports (`8080/tcp`) that a docker-proxy holds for no container, with its age in s.

    The containers are listed before the processes: one that exits meanwhile is still on the list,
    and the proxy of one that starts meanwhile has a low age. An ingress port has a docker-proxy
    and no container, and is no leak.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    published = set()
    for container in query_engine(context, "/containers/json"):
        for port in container["Ports"] or ():
            published.add(f"{port.get('PublicPort')}/{port['Type']}")
    pid = context.units[paths.ENGINE_UNIT]["MainPID"]
    processes = context.probes.run("ps", "-ww", "-o", "etimes=,args=", "--pid", pid, "--ppid", pid)
    leaked = {}
    for age_s, protocol, number, address in DOCKER_PROXY_LINE.findall(processes):
        port = f"{number}/{protocol}"
        if port not in published and address not in context.cached(ingress_addresses):
            leaked[port] = int(age_s)
    return leaked


LEAKED_PORTS = FactSource("engine.ports", _leaked_ports)


def _check_leaked_ports(facts: Facts) -> Iterator[Finding]:
    """Find ports that the Engine's network database keeps for a container that is gone.

    An Engine that is killed while it removes a container keeps the container's ports, even across
    reboots.
    """
    database = f"{facts[DATA_ROOT]['path']}/{NETWORK_DB}"
    for port, age_s in facts[LEAKED_PORTS].items():
        if age_s > CONTAINER_START_S:
            evidence = f"docker-proxy has held {port} for {age_s} s, and `docker ps` lacks it"
            yield warning(
                cause=f"the Engine keeps port {port} for a container that is gone",
                evidence=(evidence, f"the Engine still has its endpoint in {database}"),
                look=("ps -o args= -C docker-proxy",),
            )


CHECKS = (
    Check(
        "eng.ports",
        "engine",
        "ports of containers that are gone are free",
        _check_leaked_ports,
        REQUIRES_SOCKET,
    ),
)
