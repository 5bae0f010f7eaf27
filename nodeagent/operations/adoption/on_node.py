"""Adoption on the node itself: its record, its options and the way back."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import DisableUnit
from nodeagent.converge.cycle import Cycle
from nodeagent.errors import HostError, RefusedError, Secret
from nodeagent.features.drain.drain_client import Drainer, Say
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import Spec
from nodeagent.steps.node import node_spec
from nodeagent.steps.node.adoption import Adoption
from nodeagent.steps.records import drain_records
from nodeagent.steps.records.kv_keys import Keys

LEADER_S = 90.0  # for the Swarm's managers to have one again
ELECTION_S = 20.0


def adoption_of(spec: Spec, host: Host) -> Adoption:
    """Return the record for this machine; raises RefusedError where it cannot be that node."""
    info = host.engine.info()
    if info is None or info.swarm.state != "active":
        state = info.swarm.state if info else "not running"
        raise RefusedError(f"this Engine is {state}, and no member of a Swarm: nodeagent install")
    role = "server" if info.swarm.is_manager else "worker"
    if spec.role != role:
        raise RefusedError(f"by its role in the Swarm, this node needs a spec with `role: {role}`")
    if spec.swarm.mode == "classic":
        raise RefusedError("this Swarm is the Engine's own: take swarm.mode out of the spec")
    present = Adoption.read(host.files)
    if present is not None:
        return present
    if host.files.exists(paths.SWARM_MODE):
        raise RefusedError("this machine is a node already, and its Swarm is the cluster's")
    address = address_of(node_spec.with_address(spec, host), host)
    offset = (spec.consul.port_offset or 0) - paths.CONSUL_OFFSET
    ports = {"127.0.0.1": paths.CONSUL_HTTP_PORT, address: paths.CONSUL_GOSSIP_PORT}
    places = [f"{where}:{port + offset}" for where, port in ports.items()]
    is_ours = host.systemd.unit(paths.CONSUL_UNIT).is_active
    if not is_ours and any(map(host.network.reaches, places)):
        raise RefusedError("Consul's ports are taken: give all nodes `consul: {port_offset: 1000}`")
    return Adoption(info.swarm.node_id, address)


@dataclass(frozen=True)
class Autolock:
    """Unlocks a manager that a command restarts. The key is in that command's memory alone."""

    host: Host
    key: Secret = Secret("")

    @classmethod
    def of(cls, host: Host) -> Autolock:
        """Ask for the key, which takes a leader: another manager may just have been restarted."""
        for _ in _attempts(host, LEADER_S):
            with contextlib.suppress(HostError):
                info = host.engine.info()
                if info is None or not info.swarm.is_manager:
                    break
                return cls(host, host.engine.swarm_unlock_key())
        return cls(host)

    def unlock(self) -> None:
        """Return when an Engine that was restarted is unlocked, or after LEADER_S."""
        for _ in _attempts(self.host, LEADER_S) if self.key.reveal() else ():
            with contextlib.suppress(HostError):
                info = self.host.engine.info()
                if info is None or info.swarm.state in ("active", "inactive"):
                    return
                if info.swarm.state == "locked":
                    self.host.engine.swarm_unlock(self.key)


def _attempts(host: Host, within_s: float) -> Iterator[None]:
    deadline = host.clock.monotonic() + within_s
    while host.clock.monotonic() < deadline:
        yield
        host.clock.wait(0.5)


def can_be_drained(drainer: Drainer) -> bool:
    """Whether a cluster is left that can do it; an election in Consul is waited for."""
    host = drainer.host
    if not host.systemd.unit(paths.AGENT_UNIT).is_active:
        return False
    for _ in _attempts(host, ELECTION_S):
        with contextlib.suppress(HostError):
            if host.consul.leader():
                drainer.request()  # a leader that has just gone may still be named
                return drainer.has_able_server()
    return False


def switch(drainer: Drainer, converge: Callable[[], Cycle], say: Say, *, is_as_found: bool) -> None:
    """Have this node as it was found, or as its spec says; it is drained meanwhile.

    `converge` runs its steps until they are done. Raises RefusedError where the node cannot be
    drained or is blocked: the same call goes on from there.
    """
    files = drainer.host.files
    adoption = Adoption.read(files)
    if adoption is None:
        raise RefusedError("this node was not adopted: it has all that its spec says")
    if adoption.is_as_found != is_as_found:
        _drain(drainer, say)
        files.write(paths.ADOPTED, replace(adoption, is_as_found=is_as_found).dump(), 0o600)
    elif is_as_found and not _has_asked(drainer):
        return  # also where its cluster never came about
    cycle = converge()
    if not cycle.is_ready:
        raise RefusedError(cycle.message)
    if _has_asked(drainer):
        drainer.take_back()
        drainer.wait_until_back()


def _has_asked(drainer: Drainer) -> bool:
    with contextlib.suppress(HostError):
        request = drainer.request()
        return request is not None and request.why == drain_records.OPTIONS
    return False


def _drain(drainer: Drainer, say: Say) -> None:
    """Return once no task is left here. A drain that the owner has asked for stays his."""
    request = drainer.request()
    if request is None or request.why != drain_records.ASKED:
        request = drainer.ask(drain_records.OPTIONS, drain_records.MOVE_S, is_forced=False)
    answer = drainer.follow(request, say)
    if answer.state != "done":
        if request.why == drain_records.OPTIONS:
            drainer.take_back()
        raise RefusedError(f"{answer.message}; correct that, or first: nodeagent drain --force")


def release(spec: Spec, host: Host) -> None:
    """Stop the agent, and have the servers forget this node but leave its Engine in the Swarm."""
    if host.systemd.unit(paths.AGENT_UNIT).exists:
        DisableUnit(paths.AGENT_UNIT).apply(host)
    key = Keys(spec.key_prefix).leaving(host.network.hostname())
    with contextlib.suppress(HostError):  # the servers may have gone before
        host.consul.transact(Op("set", key, "released -"))
