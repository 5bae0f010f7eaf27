"""A server with public addresses and published ports, and a stranger who scans them."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.scenarios.backups import wait_said
from tests.lab.standins import repositories

V4, V6 = "198.51.100.11", "2001:db8::11"  # the server's public addresses
STRANGER = ("198.51.100.1/24", "2001:db8::1/64")
FRIEND = "192.0.2.7"  # in the network that the page names
SCANNER = Path(__file__).parents[1] / "observers/scanner.py"

WEB = f"{cluster.BOX_IMAGE} httpd -f -p 80"
ECHO = f"-v /:/machine:ro {cluster.BOX_IMAGE} chroot /machine python3 -IS /root/echo.py"
ECHO_PY = """import socket
port = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
port.bind(("::", 53))
while True:
    port.sendto(*port.recvfrom(100))
"""
#: By the port that each publishes, how it is started.
RUN = {
    80: f"-p 80:80 {WEB}",
    443: f"-p 443:80 --network six {WEB}",
    8001: f"-p 8001:80 {WEB}",
    8002: f"-p 0.0.0.0:8002:80 {WEB}",
    8003: f"-p {V4}:8003:80 {WEB}",
    8004: f"-p [::]:8004:80 {WEB}",
    8005: f"-p [{V6}]:8005:80 --network six {WEB}",
    8006: f"-p 8006:80 --network own {WEB}",
    8007: f"-p 8007:80 --network named {WEB}",
    8008: f"-p 8008:80 --network six {WEB}",
    8009: f"-p 8009:80 --network over {WEB}",
    8010: f"-p 8010-8011:80-81 {WEB}",
    8012: f"-p 8012:53/udp {ECHO}",
    8013: f"-p 8013:53/udp --network six {ECHO}",
    8014: f"-p 8014:80 --privileged {WEB}",
    8015: f"-p 8015:80 --network own --network-alias shop {WEB}",
}
SERVICES = (8016, 8017, 8018, 8019)
PORTS = (*RUN, 8011, *SERVICES)
PUBLIC = {f"{address} {port}/tcp" for address in (V4, V6) for port in (80, 443)}


def scan(
    lab: Lab, ports: str = ",".join(map(str, PORTS)), *end_file: Path, at: str = f"{V4},{V6}"
) -> set[str]:
    said = lab.run(sys.executable, SCANNER, at, ports, *end_file, timeout_s=900)
    *found, rounds = said.stdout.splitlines()
    print(f"{rounds} rounds: {found}")
    return set(found)


def wait_scan(lab: Lab, expected: set[str]) -> None:
    def is_so() -> bool | Waiting:
        found = scan(lab)
        return found == expected or Waiting(sorted(found ^ expected))

    wait_until(is_so, 60, "these ports to answer")


@contextlib.contextmanager
def only_public_answer(lab: Lab, tmp_path: Path) -> Iterator[None]:
    """Scan all the while; in the end the public ports have to answer, too."""
    end_file = tmp_path / "end"
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(scan, lab, ",".join(map(str, PORTS)), end_file)
        try:
            yield
            wait_scan(lab, PUBLIC)
        finally:
            end_file.touch()
    assert found.result() <= PUBLIC
    end_file.unlink()


def give(server: Machine, section: dict[str, Any], words: str) -> None:
    spec = yaml.safe_load(server.read(str(paths.SPEC)))
    spec["ports"] = {"cluster": "open", **section.get("ports", {})}
    server.write(str(paths.SPEC), yaml.safe_dump(spec), 0o600)
    server.sh("systemctl restart nodeagent", timeout_s=120)
    wait_said(server, "nodeagent status --steps", words)
    cluster.wait_ready([server])


def as_the_page_says(server: Machine) -> None:
    section = yaml.safe_load(pages.printed("network.md", "public: [80, 443]"))
    give(server, section, "published 80, 443: open to all")


def fetches(machine: Machine | Lab, url: str, *options: str) -> bool:
    asked = machine.run("curl", "-so", "/dev/null", "-m", "2", *options, url, check=False)
    return asked.returncode == 0


def give_public_addresses(server: Machine) -> None:
    """Give a machine that is off a public address of each family, and nftables."""
    second = f"[Network]\nAddress={V4}/24\nAddress={V6}/64\n[Route]\nDestination=192.0.2.0/24\n"
    server.write("/etc/systemd/network/10-host0.network.d/second.conf", second)
    options = '{"ip6tables": true, "experimental": true}'  # as Engines have it since 27
    server.write(str(paths.DAEMON_JSON), options)
    server.write("/root/echo.py", ECHO_PY)
    repositories.install(server, repositories.NFTABLES)


@contextlib.contextmanager
def strangers(lab: Lab) -> Iterator[None]:
    """Give the lab the addresses of the stranger and of the friend."""
    addresses = (*STRANGER, f"{FRIEND}/32")
    for address in addresses:
        lab.run("ip", "address", "add", address, "dev", BRIDGE, *["nodad"] * (":" in address))
    try:
        yield
    finally:
        for address in addresses:
            lab.run("ip", "address", "delete", address, "dev", BRIDGE)


def publish(server: Machine, ports: Collection[int]) -> None:
    """Start the containers and services that publish these ports, and return when they run."""
    server.sh(
        "docker network create own; docker network create -d overlay --attachable over; "
        "docker network create -o com.docker.network.bridge.name=shop0 named; "
        "docker network create --ipv6 --subnet fd00:6::/64 six"
    )
    for port in ports:
        if port in RUN:
            server.sh(
                f"docker run -d --restart always --stop-signal KILL --name c{port} {RUN[port]}"
            )
        else:
            server.sh(
                f"docker service create -d --name s{port} --constraint node.role==manager "
                "--stop-signal KILL --no-resolve-image "
                f"-p mode=host,published={port},target=80 {WEB}"
            )
    wait_containers(server, len(ports))


def wait_containers(server: Machine, count: int = len(RUN) + len(SERVICES)) -> None:
    def do_all_run() -> bool | Waiting:
        running = len(server.sh("docker ps -q", check=False, timeout_s=60).split())
        return running == count or Waiting(running)

    wait_until(do_all_run, 180, f"{count} containers")
