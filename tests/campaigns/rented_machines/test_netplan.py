"""A network that netplan configures, as on Ubuntu, and a later `netplan apply`.

The machines have their own kernel, because netplan needs udev.
"""

from __future__ import annotations

from tests.campaigns.rented_machines.owner import Owner, task_id
from tests.lab.clusters import cluster
from tests.lab.rig.lab import GATEWAY, PREFIX_BITS, Machine
from tests.lab.standins import repositories

NETPLAN = (
    *("netplan.io", "netplan-generator", "python3-netplan", "libnetplan1", "ethtool"),
    *("libglib2.0-0t64", "libatomic1"),
)
CONFIGURATION = """\
network:
  version: 2
  ethernets:
    host0:
      addresses: [{address}/{bits}]
      routes: [{{to: default, via: {gateway}}}]
      nameservers: {{addresses: [{gateway}], search: [{domain}]}}
"""
#: What nodeagent has told the kernel and systemd-resolved, and systemd-networkd could take away.
NODEAGENTS_SETTINGS = """
ip rule; ip route show table 8310
ip -brief -4 address show nodeagent0; ip -brief -4 address show nodeagent-wg
resolvectl dns nodeagent0; resolvectl domain nodeagent0
"""


def write_configuration(machine: Machine, domain: str) -> None:
    values = {"address": machine.address, "bits": PREFIX_BITS, "gateway": GATEWAY, "domain": domain}
    machine.write("/etc/netplan/50-cloud-init.yaml", CONFIGURATION.format(**values), 0o600)


def test_names_and_the_service_work_after_netplan_apply(owner: Owner) -> None:
    machines = [owner.rent(*each, own_kernel=True) for each in cluster.PAIR.items()]
    for machine in machines:
        repositories.install(machine, NETPLAN)
        (machine.root / "etc/systemd/network/10-host0.network").unlink()
        write_configuration(machine, "before.example")
        machine.boot()
    for machine in machines:
        machine.wait_cloud_init(300)
        assert "10-netplan-host0.network" in machine.sh("networkctl status host0")
    owner.configure(network={"encryption": "wireguard"}, ports={"cluster": "closed"})
    assert "All 2 nodes are ready" in owner.bootstrap()
    owner.deploy(ingress=True)
    owner.wait_service()
    tasks = [task_id(machine) for machine in machines]

    for machine in machines:
        machine.run("nodeagent", "pause", "netplan")  # a repair would hide an outage
        settings = machine.sh(NODEAGENTS_SETTINGS)
        write_configuration(machine, "after.example")
        # `netplan apply` restarts systemd-networkd only if it cannot reload it.
        for command in ("netplan apply", "systemctl restart systemd-networkd"):
            machine.sh(command, timeout_s=120)
            machine.run("/usr/lib/systemd/systemd-networkd-wait-online", "--interface=host0")
            assert "after.example" in machine.sh("resolvectl domain host0")
            assert machine.sh(NODEAGENTS_SETTINGS) == settings
            machine.run("getent", "hosts", "consul.service.consul")
    owner.wait_service()

    for machine in machines:
        machine.run("nodeagent", "resume")
    owner.assert_healthy()
    assert [task_id(machine) for machine in machines] == tasks
