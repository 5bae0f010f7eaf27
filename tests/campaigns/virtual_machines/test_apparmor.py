"""An emulated machine with Debian sid, whose kernel enforces sid's AppArmor profiles."""

from __future__ import annotations

from tests.campaigns.rented_machines.owner import Owner, in_task
from tests.lab.rig import disk, host

SIGNAL_A_CHILD = "sleep 20 & kill $!; wait $! 2>/dev/null; echo $?"


def test_a_confined_service_answers(owner: Owner) -> None:
    host.prepare(packages=host.DROPLET_PACKAGES)
    owner.configure()
    machine = owner.rent_emulated(disk.debian_sid())
    assert machine.sh("systemctl is-active apparmor") == "active"
    print(machine.sh("uname -r; dpkg-query --show apparmor docker.io; aa-status"))

    owner.bootstrap()
    assert machine.sh("wg show interfaces") == "nodeagent-wg"
    owner.deploy(ingress=True)
    owner.wait_service()

    assert in_task(machine, "cat /proc/1/attr/current") == "docker-default (enforce)\n"
    assert in_task(machine, SIGNAL_A_CHILD) == "143\n"
    owner.assert_healthy()
    assert [line for line in machine.sh("journalctl -b").splitlines() if '="DENIED"' in line] == []
