"""The node's part of an adoption: recording it, switching its options, and releasing the node."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from nodeagent.agent import install
from nodeagent.agent.converge import pause
from nodeagent.agent.converge.changes import DisableUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.drain.request import DrainClient, ReportProgress, local_drain_client
from nodeagent.agent.loop import local_loop
from nodeagent.agent.operations import pinning
from nodeagent.agent.operations.progress import ProgressPrinter
from nodeagent.agent.steps import node_spec
from nodeagent.agent.steps.disruption import read_lock
from nodeagent.core import paths, port_numbers
from nodeagent.core.advice import advise
from nodeagent.core.errors import HostError, RefusedError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.model import Op
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Host
from nodeagent.shared.disruption import data_objection
from nodeagent.shared.maintenance_lock import RESTART, describe_user
from nodeagent.shared.records import drain_records
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pin_plan import PinPlan
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import Spec, load

CONSUL_LEADER_TIMEOUT_S = 20.0  # for Consul's servers to elect a leader
READY_TIMEOUT_S = 900.0  # for the maintenance lock, and for the Engine to restart and be ready
POLL_S = 0.5
LOCK_POLL_S = 2.0
LOCK_TTL_S = 30  # the lock of a killed command lasts for this long, or up to twice as long
RENEW_INTERVAL_S = 8.0

SWARM_LEADER_TIMEOUT_S = 90.0  # for the Swarm's managers to elect a leader


@frozen_dataclass
class Autolock:
    """Unlocks a manager of a Swarm with autolock, after `adopt` or `reset` restarts its Engine.

    The unlock key is held only in the memory of that command.
    """

    host: Host
    key: Secret = Secret("")

    @classmethod
    def with_unlock_key(cls, host: Host) -> Autolock:
        """Fetch the unlock key, waiting for a leader: another manager may just have restarted."""
        for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=SWARM_LEADER_TIMEOUT_S):
            with contextlib.suppress(HostError):
                info = host.engine.info()
                if info is None or not info.swarm.is_manager:
                    break
                return cls(host, host.engine.swarm_unlock_key())
        return cls(host)

    def unlock(self) -> None:
        """Unlock a restarted Engine; return when it is unlocked, or after a timeout."""
        if not self.key.reveal():
            return
        for _ in polling.attempts(
            self.host.clock, interval_s=POLL_S, timeout_s=SWARM_LEADER_TIMEOUT_S
        ):
            with contextlib.suppress(HostError):
                info = self.host.engine.info()
                if info is None or info.swarm.state in ("active", "inactive"):
                    return
                if info.swarm.state == "locked":
                    self.host.engine.swarm_unlock(self.key)


def adopt(
    host: Host, spec_file: Path, secrets_file: Path | None, say: ReportProgress, *, is_plan: bool
) -> None:
    """Pin the services, record the adoption and install nodeagent. The agent does the rest."""
    node = load(spec_file, Spec)
    adoption = adoption_record(node, host)
    say(
        f"This machine becomes a {node.role} of cluster {node.cluster} at {adoption.address}, and "
        "gets nodeagent and a Consul. Its Engine, with its options and its role in the Swarm, "
        "stays as it is until `nodeagent adopt --options`."
    )
    pins = pinning.plan(host, SwarmListing.read(host)) if node.role == "server" else PinPlan()
    for line in pins.lines:
        say(line)
    if not is_plan:
        if pins.pins:
            pinning.ensure(host, pins.pins)
        host.files.make_private_directory(paths.STATE)
        host.files.write(paths.ADOPTED, adoption.dump(), 0o600)
        install.install(host, spec_file, secrets_file)


def switch_and_unlock(autolock: Autolock, say: ReportProgress, *, is_as_found: bool) -> None:
    """Switch this node to its spec's options or back, and unlock its Engine after the restart."""

    def is_finished(cycle: Cycle) -> bool:
        is_locked = any(result.code == "swarm-locked" for result in cycle.results)
        was_locked = is_locked and bool(autolock.key.reveal())
        autolock.unlock()
        return cycle.is_ready or (cycle.is_blocked and not was_locked)

    def converge() -> Cycle:
        loop = local_loop(paths.SPEC, ProgressPrinter(sys.stdout))
        return loop.run(is_finished, READY_TIMEOUT_S)

    pause.refuse_if_paused(autolock.host.files)
    switch_options(local_drain_client(), converge, say, is_as_found=is_as_found)


def prepare_for_reset(autolock: Autolock, say: ReportProgress) -> None:
    """Prepare an adopted node for `reset`: if possible, drain it and revert its options first."""
    if not autolock.host.files.exists(paths.SPEC):
        return
    drainer = local_drain_client()
    adoption = Adoption.read(autolock.host.files)
    if adoption is not None and not adoption.is_as_found and can_be_drained(drainer):
        switch_and_unlock(autolock, say, is_as_found=True)
    release(drainer.spec, autolock.host)


def adoption_record(spec: Spec, host: Host) -> Adoption:
    """Return this machine's adoption record; raises RefusedError if it cannot be adopted."""
    info = host.engine.info()
    if info is None or info.swarm.state != "active":
        state = info.swarm.state if info else "not running"
        raise RefusedError(f"this Engine is not in a Swarm (it is {state}): use nodeagent install")
    role = "server" if info.swarm.is_manager else "worker"
    if spec.role != role:
        raise RefusedError(f"by its role in the Swarm, this node needs a spec with `role: {role}`")
    if spec.swarm.mode == "classic":
        raise RefusedError("this is a native Swarm: remove swarm.mode from the spec")
    existing = Adoption.read(host.files)
    if existing is not None:
        return existing
    if host.files.exists(paths.SWARM_MODE):
        raise RefusedError("this machine is already a node of a nodeagent cluster")
    address = node_address(node_spec.with_address(spec, host), host)
    offset = (spec.consul.port_offset or 0) - port_numbers.CONSUL_OFFSET
    ports = {"127.0.0.1": port_numbers.CONSUL_HTTP_PORT, address: port_numbers.CONSUL_GOSSIP_PORT}
    endpoints = [f"{ip}:{port + offset}" for ip, port in ports.items()]
    is_our_consul_running = host.systemd.unit(paths.CONSUL_UNIT).is_active
    if not is_our_consul_running and any(map(host.network.can_connect, endpoints)):
        raise RefusedError("Consul's ports are taken: give all nodes `consul: {port_offset: 1000}`")
    return Adoption(info.swarm.node_id, address)


def can_be_drained(drainer: DrainClient) -> bool:
    """Whether a cluster remains that can drain this node; waits for an election in Consul."""
    host = drainer.host
    if not host.systemd.unit(paths.AGENT_UNIT).is_active:
        return False
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=CONSUL_LEADER_TIMEOUT_S):
        with contextlib.suppress(HostError):
            if host.consul.leader():
                drainer.current_request()  # Consul may still report a leader that has just gone
                return drainer.is_drain_supported()
    return False


def switch_options(
    drainer: DrainClient, converge: Callable[[], Cycle], say: ReportProgress, *, is_as_found: bool
) -> None:
    """Take the maintenance lock, drain this node, and switch it to its spec's options or back.

    `converge` runs the steps until they are done. Raises RefusedError if the node cannot be drained
    or is blocked. Repeating the call resumes the switch.
    """
    files = drainer.host.files
    adoption = Adoption.read(files)
    if adoption is None:
        raise RefusedError("this node was not adopted, so it already uses the options in its spec")
    is_switched = adoption.is_as_found == is_as_found
    if is_switched and is_as_found and not _has_options_drain_request(drainer):
        return  # even if its cluster was never formed
    # After an interruption, the agent takes the lock for the restart that is still due.
    with contextlib.nullcontext() if is_switched else _maintenance_lock(drainer, say):
        if not is_switched:
            _drain(drainer, say)
            files.write(paths.ADOPTED, replace(adoption, is_as_found=is_as_found).dump(), 0o600)
        cycle = converge()
        if not cycle.is_ready:
            raise RefusedError(cycle.message)
        if _has_options_drain_request(drainer):
            drainer.cancel_request()
            drainer.wait_until_undrained()


@contextlib.contextmanager
def _maintenance_lock(drainer: DrainClient, say: ReportProgress) -> Iterator[None]:
    """Hold the maintenance lock for this node in a `with` block; raises RefusedError.

    The step `restart` works under it, and leaves it to this command to release it.
    """
    consul = drainer.host.consul
    session = consul.create_session(KvKeys(drainer.spec.key_prefix).restart_lock, LOCK_TTL_S)

    def renew() -> None:
        with contextlib.suppress(HostError):
            consul.renew_session(session)

    try:
        with threads.repeating(renew, RENEW_INTERVAL_S):
            _take_lock(drainer, session, say)
            yield
    finally:
        with contextlib.suppress(HostError):  # it expires in any case
            consul.destroy_session(session)


def _take_lock(drainer: DrainClient, session: str, say: ReportProgress) -> None:
    host, shown = drainer.host, ""
    value = f"{drainer.node} {RESTART} `adopt`, {describe_user(host.clock.now())}"
    for _ in polling.attempts(host.clock, interval_s=LOCK_POLL_S, timeout_s=READY_TIMEOUT_S):
        lock = read_lock(drainer.spec, host)
        take = Op("lock", lock.keys.restart_lock, value, session=session)
        if not lock.holders and host.consul.transact(*lock.unchanged, take):
            return
        if lock.holders and str(lock.holders[0]) != shown:
            shown = str(lock.holders[0])
            say(f"waiting for the maintenance lock: {shown}")
    raise RefusedError(
        f"nothing was changed, because {shown or 'the maintenance lock is contended'}: run this "
        "again when that has ended"
    )


def _has_options_drain_request(drainer: DrainClient) -> bool:
    """Whether this node has a drain request that `switch_options` made."""
    with contextlib.suppress(HostError):
        request = drainer.current_request()
        return request is not None and request.reason == drain_records.OPTIONS
    return False


def _drain(drainer: DrainClient, say: ReportProgress) -> None:
    """Return once no task is left on this node. A drain that the owner requested is kept."""
    request = drainer.current_request()
    if request is None or request.reason != drain_records.MANUAL:
        request = drainer.request_drain(
            drain_records.OPTIONS, drain_records.MOVE_TIMEOUT_S, is_forced=False
        )
    answer = drainer.wait_for_drain(request, say)
    if answer.state != "done":
        if request.reason == drain_records.OPTIONS:
            drainer.cancel_request()
        if objection := data_objection(answer.local_data):
            raise RefusedError(
                objection.describe(
                    advise("To continue anyway, first run:", "nodeagent drain --force")
                )
            )
        raise RefusedError(f"{answer.message}; fix that, or first run:", "nodeagent drain --force")


def release(spec: Spec, host: Host) -> None:
    """Stop the agent, and make the servers forget this node but leave its Engine in the Swarm."""
    if host.systemd.unit(paths.AGENT_UNIT).exists:
        DisableUnit(paths.AGENT_UNIT).apply(host)
    key = KvKeys(spec.key_prefix).leaving(host.network.hostname())
    with contextlib.suppress(HostError):  # the servers may have been removed first
        host.consul.transact(Op("set", key, "released -"))
