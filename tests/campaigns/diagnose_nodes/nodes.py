"""The machines on which the listed faults are tried."""

from __future__ import annotations

from tests.lab.clusters import cluster
from tests.lab.faults.fault_table import ADDRESSES
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import images
from tests.lab.rig.lab import Lab, Machine

OLD = {"server-c1": "10.10.6.12"}
OTHERS = {"bookworm": "10.10.6.41", "sid": "10.10.6.42"}  # flavours, of a native Swarm
TRIO = {f"server-t{number}": f"10.10.6.{30 + number}" for number in (1, 2, 3)}


class Nodes:
    """The machines for faults of one kind (Fault.on), made when the first one asks for them."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._kind = ""
        self._machines: list[Machine] = []
        self._left_healthy: Machine | None = None  # by the last test

    def all(self, kind: str) -> list[Machine]:
        self._left_healthy = None
        if kind != self._kind:
            self.destroy()
            self._machines = _make(self._lab, kind)
            for machine in self._machines:
                machine.boot()
            cluster.wait_ready(self._machines, 400)
            self._kind = kind
        return self._machines

    def healthy(self, kind: str) -> Machine:
        """One on which `diagnose` finds nothing; it is not asked what it has just said."""
        left_healthy = self._left_healthy
        machines = self.all("pair" if kind in ("server", "worker") else kind)
        machine = machines[1] if kind == "worker" else machines[0]
        if machine is not left_healthy:
            cluster.wait_ready([machine], 180)
            wait_healthy(machine, 180)
        return machine

    def leave_healthy(self, machine: Machine) -> None:
        cluster.wait_ready([machine], 180)
        wait_healthy(machine, 180)
        self._left_healthy = machine

    def destroy(self) -> None:
        self._kind = ""
        while self._machines:
            self._machines.pop().destroy()


def _make(lab: Lab, kind: str) -> list[Machine]:
    if kind == "trio":
        file = cluster.cluster_file(lab, join=list(TRIO.values()), cluster="three")
        return cluster.make(lab, file, TRIO)
    if kind == "classic":
        archive = images.swarm_archive()
        swarm = {
            "mode": "classic",
            "image": images.SWARM_IMAGE,
            "archive": lab.serve(archive, "swarm.tar"),
            "sha256": cluster.digest(archive),
        }
        join = list(OLD.values())
        file = cluster.cluster_file(lab, servers=1, join=join, cluster="old", swarm=swarm)
        return cluster.make(lab, file, OLD, flavour="classic")
    if kind in OTHERS:
        address = OTHERS[kind]
        file = cluster.cluster_file(lab, servers=1, join=[address], cluster=kind)
        return cluster.make(lab, file, {f"server-{kind[:4]}": address}, flavour=kind)
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-d1"]])
    return cluster.make(lab, file, ADDRESSES)
