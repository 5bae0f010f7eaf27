"""No container reaches the metadata service, whatever is restarted or flushed; the machine does."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from nodeagent.agent.loop import IDLE_INTERVAL_S
from nodeagent.core.paths import METADATA_BLOCK_UNIT
from nodeagent.core.port_numbers import METADATA_ADDRESSES
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.metadata_block import ANSWER, ASK
from tests.lab.rig import metadata
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, METADATA_ADDRESS, Lab, Machine

pytestmark = pytest.mark.usefixtures("whole_afterwards")
MACHINES = {"server1": cluster.SERVERS["server1"]}

URL = f"http://{METADATA_ADDRESS}/"
# At once, by the kernel's word to the sender (EHOSTUNREACH); after a drop it would be a time-out.
REFUSED = f"nc: can't connect to remote host ({METADATA_ADDRESS}): No route to host"

NOT_STARTED = 125  # the exit code of `docker run` for an error of the Engine's
NETWORKS = {"bridge": "", "guarded": "bridge", "guarded-wide": "overlay --attachable"}  # drivers


@pytest.fixture(scope="module")
def machine(lab: Lab, site: Site) -> Iterator[Machine]:
    """A server with containers on every kind of network that its Engine forwards for."""
    metadata.serve(lab)
    [server] = site.all
    made = [(name, driver) for name, driver in NETWORKS.items() if driver]
    for name, driver in made:
        server.sh(f"docker network create -d {driver} {name}")
    yield server
    server.sh("docker rm -f witness >/dev/null 2>&1 || true")
    server.sh("sysctl -qw net.ipv4.icmp_ratelimit=1000")
    for name, _ in made:
        server.sh(f"docker network rm {name}")


def container_hears(machine: Machine, network: str, ask: str = ASK) -> str:
    # Else the kernel tells an address twice in a row, and then no more while it goes on asking.
    machine.sh("sysctl -qw net.ipv4.icmp_ratelimit=0")
    run = ("docker", "run", "--rm", "--network", network, cluster.BOX_IMAGE, "sh", "-c", ask)

    def answer() -> list[str] | Waiting:
        """After a manager's restart, no container joins an overlay until there is a leader."""
        done = machine.run(*run, check=False, timeout_s=60)
        return Waiting(done.stderr) if done.returncode == NOT_STARTED else [done.stdout.strip()]

    return wait_until(answer, 120, f"a container to start on {network}")[0]


def host_hears(machine: Machine) -> str:
    return machine.run("curl", "-s", "-m", "10", URL, check=False).stdout.strip()


def assert_blocked(machine: Machine) -> None:
    assert host_hears(machine) == ANSWER
    heard = {network: container_hears(machine, network) for network in NETWORKS}
    assert heard == dict.fromkeys(NETWORKS, REFUSED)


def remove_rules(machine: Machine) -> None:
    machine.sh("for p in 101 100; do while ip rule delete pref $p 2>/dev/null; do :; done; done")


def wait_rules(machine: Machine) -> None:
    def both() -> bool | Waiting:
        said = machine.sh("ip -4 rule show")
        return all(f"\n{pref}:" in said for pref in (100, 101)) or Waiting(said)

    wait_until(both, 90, "the rules to be back")


def repairs(machine: Machine) -> int:
    """How often the agent has put the rules back since boot."""
    return machine.journal("nodeagent").count(
        f"restart {METADATA_BLOCK_UNIT}: one of its rules is gone"
    )


def test_the_machine_reaches_the_metadata_service_and_no_container_does(machine: Machine) -> None:
    assert_blocked(machine)


def test_no_container_reaches_another_providers_metadata_service(
    lab: Lab, machine: Machine
) -> None:
    """Nothing listens there, which the machine is told, and no container."""
    for address in METADATA_ADDRESSES[1:]:
        lab.run("ip", "address", "add", f"{address}/32", "dev", BRIDGE)
        try:
            refused = machine.run("curl", "-sS", f"http://{address}/", check=False).stderr
            assert "Failed to connect" in refused
            heard = container_hears(machine, "bridge", ASK.replace(METADATA_ADDRESS, address))
            assert heard == REFUSED.replace(METADATA_ADDRESS, address)
        finally:
            lab.run("ip", "address", "delete", f"{address}/32", "dev", BRIDGE)


def test_without_the_rules_a_container_reaches_the_metadata_service(machine: Machine) -> None:
    machine.run("systemctl", "stop", "nodeagent")
    try:
        remove_rules(machine)
        heard = {network: container_hears(machine, network) for network in NETWORKS}
        assert heard == dict.fromkeys(NETWORKS, ANSWER)
        assert host_hears(machine) == ANSWER
    finally:
        machine.run("systemctl", "start", "nodeagent")
    wait_rules(machine)
    assert_blocked(machine)


def test_an_engine_restart_leaves_the_block_in_place(machine: Machine) -> None:
    machine.run("systemctl", "restart", "docker", timeout_s=90)
    assert_blocked(machine)
    cluster.wait_ready([machine])


def test_a_firewall_flushed_empty_leaves_the_block_in_place(machine: Machine) -> None:
    try:
        machine.sh("iptables -F; iptables -t nat -F; iptables -t mangle -F; iptables -t raw -F")
        assert "DOCKER" not in machine.sh("iptables -S FORWARD")
        assert_blocked(machine)
    finally:
        machine.run("systemctl", "restart", "docker", timeout_s=90)  # gives it its rules again
    assert "DOCKER" in machine.sh("iptables -S FORWARD")
    assert_blocked(machine)
    cluster.wait_ready([machine])


def test_a_restart_of_networkd_leaves_the_block_in_place(machine: Machine) -> None:
    before = repairs(machine)
    machine.sh("ip rule add pref 102 to 203.0.113.9 prohibit")
    machine.run("systemctl", "restart", "systemd-networkd", timeout_s=60)

    def swept() -> bool | Waiting:
        said = machine.sh("ip -4 rule show")
        return "203.0.113.9" not in said or Waiting(said)

    wait_until(swept, 60, "networkd to remove the rules that are not its own")
    assert_blocked(machine)
    assert repairs(machine) == before, "they never went"


def test_removed_rules_are_back_without_waiting_for_the_slow_timer(machine: Machine) -> None:
    times, before, began = 3, repairs(machine), time.monotonic()
    for _ in range(times):
        remove_rules(machine)
        wait_rules(machine)
    by_the_timer = 1 + (time.monotonic() - began) / (0.8 * IDLE_INTERVAL_S)
    print(f"{times} repairs; the slow timer alone would have made {by_the_timer:.1f} at most")
    assert by_the_timer < times
    assert repairs(machine) > before
    assert_blocked(machine)


def test_after_a_reboot_the_block_is_in_place_before_any_container(machine: Machine) -> None:
    witness = ("docker", "run", "-d", "--name", "witness", "--restart", "always")
    machine.run(*witness, cluster.BOX_IMAGE, "sh", "-c", f"{ASK}; exec sleep 100000")

    def heard() -> list[str]:
        return machine.sh("docker logs witness 2>&1").splitlines()

    wait_until(lambda: len(heard()) == 1, 30, "the first word of a container that always runs")
    machine.reboot()
    cluster.wait_ready([machine])
    wait_until(lambda: len(heard()) == 2, 60, "its word after the reboot")
    assert heard() == [REFUSED] * 2

    def shown(unit: str, value: str) -> str:
        return machine.run("systemctl", "show", "-P", value, unit).stdout

    up = int(shown(METADATA_BLOCK_UNIT, "ActiveEnterTimestampMonotonic"))
    assert 0 < up <= int(shown("docker.service", "InactiveExitTimestampMonotonic"))
    assert METADATA_BLOCK_UNIT in shown("docker.service", "After").split(), "by chance, then"
    assert_blocked(machine)
