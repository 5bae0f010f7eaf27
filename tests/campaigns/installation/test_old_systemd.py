"""A node on a systemd before 252, as Ubuntu 22.04 has: its units run, and its names resolve.

The tests share one server and run in order.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator

import pytest

from nodeagent.agent.steps import dns
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers import diagnosis, names
from tests.lab.rig import images
from tests.lab.rig.host import run, wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine

pytestmark = pytest.mark.in_order

SERVER = {"server1": names.SERVER}
PACKAGES = ("systemd", "systemd-sysv", "libsystemd0")
# Debian 11 has systemd-resolved in the package systemd. Ubuntu enables it, and Debian does not.
INSTALL = f"""
dpkg --purge systemd-resolved
dpkg --install --force-confnew --force-unsafe-io /root/packages/*.deb
systemctl enable {dns.RESOLVED_UNIT}
ln -sf {dns.STUB_RESOLV_CONF} /etc/resolv.conf
"""


def install_old_systemd(machine: Machine) -> None:
    """Give a Debian 12 that is off the systemd of Debian 11, whose own Python is too old."""
    shutil.copytree(images.repository(PACKAGES, "bullseye"), machine.root / "root/packages")
    run("chroot", machine.root, "sh", "-ec", INSTALL, timeout_s=300)


@pytest.fixture(scope="module")
def node(lab: Lab) -> Iterator[Machine]:
    lab.dns(a={names.OUTSIDE: [names.OUTSIDE_ADDRESS]})
    file = cluster.cluster_file(lab, servers=1, join=[names.SERVER])
    [machine] = cluster.make(lab, file, SERVER, flavour="bookworm")
    install_old_systemd(machine)
    try:
        with cluster.ready([machine]):
            assert machine.sh("systemctl --version").startswith("systemd 247")
            machine.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load")
            machine.sh("docker network create -d overlay --attachable named-overlay")
            machine.sh("docker network create -d bridge named-bridge")
            yield machine
    finally:
        lab.dns()


def resolves_at_once(machine: Machine) -> bool:
    """After some timeouts systemd-resolved turns to TCP, so it is made to forget those first."""
    machine.run("resolvectl", "reset-server-features")
    lookup = ("timeout", "4", "getent", "ahostsv4", names.CONSUL)
    return names.SERVER in machine.run(*lookup, check=False).stdout


def follow(machine: Machine, check: str, *words: str) -> None:
    for command in diagnosis.finding_with(machine, check, *words)["fix"]:
        machine.sh(command, timeout_s=60)


def test_names_resolve(node: Machine) -> None:
    """This needs a route, since Linux 6.0.16 and newer keep a connected socket to its interface."""
    assert resolves_at_once(node)
    names.start_containers(node)
    names.assert_all_resolve(node)


def test_a_stranger_on_the_network_is_told_no_names(lab: Lab, node: Machine) -> None:
    names.assert_strangers_hear_nothing(lab, node)


def test_systemd_takes_all_settings_of_our_units_but_one(node: Machine) -> None:
    """PrivateIPC= came with 248."""
    verify = f"systemd-analyze verify {paths.UNITS}/nodeagent*.service 2>&1"
    output = node.sh(verify, check=False)
    complaints = re.findall(r"nodeagent[\w-]*\.service:\d+: ([^\n\x1b]*)", output)  # in colour
    assert set(complaints) == {"Unknown key name 'PrivateIPC' in section 'Service', ignoring."}
    assert "nodeagent" not in node.sh("systemctl --failed --no-legend")


def test_the_advice_of_diagnose_brings_back_a_deleted_route(node: Machine) -> None:
    diagnosis.wait_healthy(node, 180)
    with diagnosis.paused(node):
        node.sh(f"ip route delete local 127.0.0.1 dev {dns.INTERFACE}")
        assert not resolves_at_once(node)
        follow(node, "host.dns", paths.DNS_UNIT)
    # The status can still be that of the last round before the pause.
    wait_until(lambda: resolves_at_once(node), 90, "the agent to bring the route back")
    cluster.wait_ready([node])


def test_a_node_whose_names_do_not_resolve_is_not_ready_until_the_advice_is_followed(
    node: Machine,
) -> None:
    """Its resolv.conf names systemd-resolved, but only after a server that answers."""
    node.sh("docker ps --quiet | xargs -r docker rm --force; rm /etc/resolv.conf")
    node.write("/etc/resolv.conf", f"nameserver {GATEWAY}\nnameserver 127.0.0.53\n")
    node.reboot()
    cluster.wait_state(node, "waiting", "waiting at names")
    [fix] = diagnosis.finding_with(node, "use.names", f"names {GATEWAY} first")["fix"]
    assert fix.endswith("nameserver 127.0.0.53 has to come first")
    node.sh(fix.replace("sudoedit", "sed -i '1i nameserver 127.0.0.53'"))
    cluster.wait_ready([node])
    assert resolves_at_once(node)
