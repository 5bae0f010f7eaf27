"""The managers of a classic Swarm, as one machine can ask them."""

from __future__ import annotations

from nodeagent.agent.classic import classic_swarm
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ManagerInfo
from tests.unit.simulation.certificates import trust_each_other


class FakeManager:
    """Fulfils `ClassicManager`: asks any machine's manager, with this machine's certificate."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.world = machine.world

    def info(self, address: str) -> ManagerInfo | None:
        server = self._machine_with_manager(address)
        if server is None:
            return None
        manager_tls = server.system_engine.manager_tls
        self._require_trust(address, manager_tls)
        self.world.run_classic_swarm()
        primary = ""
        is_primary = False
        lock = self.world.kv.get(classic_swarm.LEADER_KEY)
        if lock is not None and lock.session:
            primary = lock.value
            is_primary = lock.session == server.system_engine.manager_session
        nodes = {}
        engines = {f"{machine.address}:2376": machine.engine for machine in self._machines()}
        for key in self.world.kv:
            node = key.removeprefix(classic_swarm.NODES_PREFIX)
            if node in engines:
                is_healthy = engines[node].is_open_for(manager_tls)
                nodes[node] = "Healthy" if is_healthy else "Pending"
        return ManagerInfo("primary" if is_primary else "replica", primary, nodes)

    def merge_gossip(self, some: str, other: str) -> None:
        """Have all that either Engine knows know one another."""
        engines = {machine.address: machine.engine for machine in self._machines()}
        if not (engines[some].store and engines[other].store):
            raise HostError("ask for its neighbours", "the Engine", "connection refused")
        known = engines[some].neighbours | engines[other].neighbours
        for name in known:
            self.world.machines[name].engine.neighbours |= known

    def _machines(self):
        return list(self.world.machines.values())

    def _machine_with_manager(self, address: str):
        """Return the machine at this address if a manager runs on it."""
        machine = next((known for known in self._machines() if known.address == address), None)
        if machine is None or machine.is_off:
            return None
        return (
            machine if machine.system_engine.has_running(classic_swarm.MANAGER_CONTAINER) else None
        )

    def _require_trust(self, address: str, manager_tls: tuple[str, str]) -> None:
        """Raise HostError unless this machine and the manager accept each other's certificates."""
        files = self.machine.files.texts
        certificate = files.get(paths.ENGINE_CERTIFICATE, "")
        authorities = files.get(paths.ENGINE_AUTHORITIES, "")
        has_files = certificate and authorities
        if not has_files or not trust_each_other((certificate, authorities), manager_tls):
            raise HostError("ask", f"the Swarm manager {address}:4000", "certificate refused")
