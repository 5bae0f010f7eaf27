"""Names of the cluster and of the world outside resolve on machines and in all their containers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.agent.steps import dns
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.names import (
    CONSUL,
    OUTSIDE,
    OUTSIDE_ADDRESS,
    OWNERS,
    SERVER,
    ask,
    assert_a_removed_interface_comes_back,
    assert_all_resolve,
    assert_outside_resolves_without_consul,
    assert_strangers_hear_nothing,
    dns_message,
    do_without_resolved,
    start_containers,
)
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine

pytestmark = pytest.mark.in_order

#: Machines whose Engines or systems resolve names otherwise than those of the gate.
DIFFERENT = ("classic", "sid")


@pytest.fixture(scope="module", params=DIFFERENT)
def two(lab: Lab, request: pytest.FixtureRequest) -> Iterator[tuple[Machine, Machine]]:
    """A server and a worker, and networks of both kinds across them."""
    lab.dns(a={OUTSIDE: [OUTSIDE_ADDRESS]})
    native = cluster.native_on(request.param)
    file = cluster.cluster_file(lab, cluster="names", servers=1, join=[SERVER], **native)
    machines = cluster.make(lab, file, cluster.PAIR, flavour=request.param)
    try:
        for machine in machines:
            machine.boot()
        cluster.wait_ready(machines)
        server, worker = machines
        for machine in machines:
            machine.sh(f"curl -sf {lab.serve(images.box_archive(), 'box.tar')} | docker load")
        server.sh("docker network create -d overlay --attachable named-overlay")
        for machine in machines:
            machine.sh("docker network create -d bridge named-bridge")
            start_containers(machine)
        yield server, worker
    finally:
        for machine in machines:
            machine.destroy()
        lab.dns()


@pytest.fixture
def worker(two: tuple[Machine, Machine]) -> Machine:
    return two[1]


UNDO_DRIVER = "/usr/local/bin/undo_driver"


def undo(machine: Machine) -> str:
    """Undo the agent's steps; returns what the driver printed."""
    machine.run("systemctl", "stop", "nodeagent")
    cluster.install_driver(machine, UNDO_DRIVER)
    return machine.run(UNDO_DRIVER, timeout_s=120).stdout


def assert_nothing_is_left(machine: Machine) -> None:
    assert dns.ADDRESS not in machine.sh("ip address; ss -Hlnu 'sport = 53'; cat /etc/resolv.conf")
    assert "nodeagent" not in machine.sh("ls /etc/systemd/resolved.conf.d")
    assert "nodeagent" not in machine.sh("ls /sys/class/net")
    assert dns.ADDRESS not in machine.sh("ip rule")


# -- with systemd-resolved, as the machines come


def test_names_resolve_everywhere(two: tuple[Machine, Machine]) -> None:
    for machine in two:
        assert "through systemd-resolved" in dns_message(machine)
        assert_all_resolve(machine)


def test_without_consul_names_outside_resolve(worker: Machine) -> None:
    assert_outside_resolves_without_consul(worker)


def test_the_owners_servers_for_all_names_are_asked_as_before(worker: Machine) -> None:
    """A server of systemd-resolved's own (DNS=) would be asked for the cluster's names as well."""
    owners = "/etc/systemd/resolved.conf.d/owner.conf"
    worker.write(owners, f"[Resolve]\nDNS={GATEWAY}\nDomains=~.\n")
    try:
        worker.run("systemctl", "restart", "systemd-resolved")
        for _ in range(3):  # it goes on with the server that answered last
            assert_all_resolve(worker)
    finally:
        worker.run("rm", owners)
        worker.run("systemctl", "restart", "systemd-resolved")
    assert_all_resolve(worker)


def test_a_stranger_on_the_network_is_told_no_names(lab: Lab, worker: Machine) -> None:
    assert_strangers_hear_nothing(lab, worker)


def test_an_interface_that_somebody_removed_comes_back(worker: Machine) -> None:
    assert_a_removed_interface_comes_back(worker)


def test_after_a_reboot_names_resolve_as_before(worker: Machine) -> None:
    worker.reboot()
    cluster.wait_ready([worker])
    assert_all_resolve(worker)


def test_the_changes_to_dns_can_be_undone(worker: Machine) -> None:
    link = worker.sh("readlink /etc/resolv.conf")
    assert "names resolve as without nodeagent" in undo(worker)
    assert_nothing_is_left(worker)
    assert worker.sh("readlink /etc/resolv.conf") == link
    heard = ask(worker, "host", OUTSIDE, CONSUL)
    assert heard.said == {OUTSIDE: [OUTSIDE_ADDRESS], CONSUL: "no such name"}
    worker.run("systemctl", "start", "nodeagent")
    cluster.wait_ready([worker])
    assert_all_resolve(worker)


# -- without


@pytest.fixture(scope="module")
def plain(two: tuple[Machine, Machine]) -> Machine:
    """The worker without systemd-resolved, with a resolv.conf of its owner's."""
    machine = two[1]
    do_without_resolved(machine)
    return machine


def test_without_resolved_names_resolve_everywhere(plain: Machine) -> None:
    print(dns_message(plain))
    assert_all_resolve(plain)


def test_one_line_is_all_that_changes_in_resolv_conf(plain: Machine) -> None:
    said = plain.run("sh", "-c", "cat /etc/resolv.conf; stat -c ' %u:%g %a' /etc/resolv.conf")
    ours = OWNERS.replace("\nnameserver", f"\n{dns.NAMESERVER_LINE}nameserver")
    assert said.stdout.replace("\r", "") == ours.replace("\r", "") + " 0:33 640\n"


def test_without_resolved_and_without_consul_names_outside_resolve(plain: Machine) -> None:
    assert_outside_resolves_without_consul(plain)


def test_without_resolved_a_stranger_is_told_no_names(lab: Lab, plain: Machine) -> None:
    assert_strangers_hear_nothing(lab, plain)


def test_without_resolved_an_interface_that_somebody_removed_comes_back(plain: Machine) -> None:
    assert_a_removed_interface_comes_back(plain)


def test_a_line_that_another_program_overwrote_comes_back(plain: Machine) -> None:
    plain.write("/etc/resolv.conf", f"nameserver {GATEWAY}\n")
    plain.run("systemctl", "restart", "nodeagent")

    def back() -> bool | Waiting:
        said = plain.read("/etc/resolv.conf")
        return said == f"{dns.NAMESERVER_LINE}nameserver {GATEWAY}\n" or Waiting(said)

    wait_until(back, 60, "the line to be back")
    plain.write("/etc/resolv.conf", OWNERS, 0o640)
    plain.run("chown", "0:33", "/etc/resolv.conf")
    plain.run("systemctl", "restart", "nodeagent")
    wait_until(
        lambda: dns.NAMESERVER_LINE in plain.read("/etc/resolv.conf"),
        60,
        "the line in the old file",
    )


def test_without_resolved_names_resolve_after_a_reboot(plain: Machine) -> None:
    plain.reboot()
    cluster.wait_ready([plain])
    assert_all_resolve(plain)


def test_without_resolved_the_changes_can_be_undone_to_the_byte(plain: Machine) -> None:
    assert "names resolve as without nodeagent" in undo(plain)
    plain.run("systemctl", "stop", paths.CONSUL_UNIT)
    assert_nothing_is_left(plain)
    hexed = plain.sh("od -An -v -tx1 /etc/resolv.conf | tr -d ' \\n'")
    assert bytes.fromhex(hexed) == OWNERS.encode()
    assert plain.sh("stat -c '%u:%g %a' /etc/resolv.conf") == "0:33 640"
    assert ask(plain, "host", OUTSIDE).said == {OUTSIDE: [OUTSIDE_ADDRESS]}
