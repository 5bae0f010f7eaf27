"""Makes this node a member of a classic Swarm: registers its Engine, and runs a server's manager.

`swarm join` registers the Engine in Consul, and `swarm manage` is a manager; both are containers in
the System Engine (Swarm 1.2.9). Each Engine keeps its overlay networks in Consul.

The managers elect a primary through a lock in Consul, whose value identifies the primary. A manager
can be wrong about that: a restarted manager is blocked by its own old lock, and a manager that was
cut off can still believe that it is the primary. So its report is compared with the lock, and a
mismatch is fixed after a grace period (the *_GRACE_S below). `docs/decisions.md#classic-swarm`
has the reasons.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import field, replace

from nodeagent.agent.classic import port
from nodeagent.agent.converge.changes import (
    Change,
    EnableUnit,
    RemoveContainer,
    RestartContainer,
    RunContainer,
    StartContainer,
    StartUnit,
    WriteFile,
    watchdog_feeder,
)
from nodeagent.agent.converge.cluster_changes import ReleaseLock
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.converge.plan import Plan, block, change, done, wait
from nodeagent.agent.steps import consul_binary, consul_config, dns
from nodeagent.agent.steps.engine_state import PendingAction, awaits_restart, mark_restart_pending
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Container, ContainerState, EngineInfo, Entry, ManagerInfo, Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import in_words, read_only
from nodeagent.spec import daemon_json
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec

# Names of the containers.
JOIN_CONTAINER = "swarm-join"
MANAGER_CONTAINER = "swarm-manager"

# Keys in Consul that Swarm itself writes.
NODES_PREFIX = "docker/swarm/nodes/"  # below it, the ip:port of each Engine that is registered
LEADER_KEY = "docker/swarm/leader"  # the primary's lock; its value is that manager's ip:port

# The minimum TTL of a Consul session is 10 s. That is half of a lock's TTL, and all the time for
# which a registration may go unrenewed (classicswarm discovery/kv, libkv store/consul
# `renewSession`).
LOCK_TTL_S = 20
REGISTRATION_TTL_S = 20
HEARTBEAT_S = 5

# How long a manager may disagree with Consul. The two are queried one after the other, and a
# manager learns of a new primary a moment after the election.
OLD_LOCK_GRACE_S = 2.0
FALSE_PRIMARY_GRACE_S = 5.0
UNRESPONSIVE_GRACE_S = 30.0  # it gives no answer, or sees no Engines
# A manager that lost Consul, or was there before it, asks again only after 10 s (classicswarm
# cli/manage.go, `defaultRecoverTime`).
NO_PRIMARY_GRACE_S = 2.0

# The number of other Engines that an Engine is introduced to. All nodes choose the same ones, so
# one would be enough; the rest are in case it is down.
MAX_INTRODUCTIONS = 3
# Where a manager's container has the certificates of the Engine's port.
_CONTAINER_TLS_DIRECTORY = "/tls"


@frozen_dataclass
class MembershipState:
    """This node's two Engines, its Swarm containers, and what Consul and the manager report."""

    address: str  # this node's cluster address, without a port
    engine: EngineInfo | None  # None: it does not answer
    system_engine: Unit
    system_engine_answers: bool = False
    has_image: bool = False  # the System Engine has Swarm's image
    has_archive: bool = False  # of that image
    containers: Mapping[str, ContainerState] = field(default_factory=dict)  # by name
    token: Secret | None = None  # the Engine's Consul token, which the containers share
    tls_digest: str = ""  # of the node's certificate and the CAs
    registered: frozenset[str] = frozenset()  # the ip:port of each Engine in Consul
    leader: Entry | None = None  # the primary's lock
    manager: ManagerInfo | None = None  # what this node's manager reports about itself
    is_manager_unresponsive: bool = False  # it listens, but gives no usable answer
    mismatch_grace: GracePeriod = GracePeriod(paths.MANAGER_MISMATCH)
    restart_is_due: bool = False  # the Engine's; the step `restart` performs it
    invocation: str = ""  # of the Engine's unit: systemd gives each start another id
    checked_invocation: str | None = ""  # the last one that was checked for stopped containers
    stopped_containers: tuple[str, ...] = ()  # the owner's, which did not start with the Engine

    @property
    def engine_endpoint(self) -> str:
        return f"{self.address}:{port_numbers.ENGINE_PORT}"

    @property
    def manager_endpoint(self) -> str:
        return f"{self.address}:{port_numbers.CLASSIC_MANAGER_PORT}"


@frozen_dataclass
class ManagerMismatch:
    """Something that this node's manager and Consul do not agree on."""

    description: str  # also stored in the marker file, which other releases read
    grace_s: float  # how long it has to persist before the remedy is applied
    remedy: Change


@frozen_dataclass
class IntroduceEngine:
    """Make this node's Engine and other Engines of a classic Swarm known to each other.

    Engines that do not answer are skipped: an Engine that starts later is introduced by its own
    node.
    """

    address: str
    others: tuple[str, ...]

    def __str__(self) -> str:
        return f"introduce this Engine to {', '.join(self.others)}"

    def apply(self, host: Host) -> None:
        feed = watchdog_feeder(host)
        for other in self.others:
            feed()  # each attempt may run until its timeout
            with contextlib.suppress(HostError):
                host.manager.merge_gossip(self.address, other)


def observe_image(spec: NodeSpec, host: Host) -> MembershipState:
    """Observe what `ensure_containers` needs on a machine that is in no cluster yet."""
    unit = host.systemd.unit(paths.SYSTEM_ENGINE_UNIT)
    answers = unit.is_active and host.system_engine.info() is not None
    archive = paths.IMAGES / (spec.swarm.sha256 or "none")
    return MembershipState(
        address="",
        engine=None,
        system_engine=unit,
        system_engine_answers=answers,
        has_image=answers and host.system_engine.has_image(spec.swarm.image),
        has_archive=host.files.exists(archive),
    )


def observe(spec: NodeSpec, host: Host) -> MembershipState:
    state = observe_image(spec, host)
    state = replace(
        state,
        address=node_address(spec, host),
        engine=host.engine.info(),
        containers=existing_containers(host) if state.system_engine_answers else {},
        token=port.read_engine_token(host),
        tls_digest=_certificates_digest(host),
    )
    state = _with_swarm_status(host, state)
    return _with_engine_invocation(host, state)


def _certificates_digest(host: Host) -> str:
    certificate = host.files.read(paths.ENGINE_CERTIFICATE) or ""
    authorities = host.files.read(paths.ENGINE_AUTHORITIES) or ""
    return hashlib.sha256(f"{certificate}{authorities}".encode()).hexdigest()


def _with_swarm_status(host: Host, state: MembershipState) -> MembershipState:
    """Add what Consul and this node's manager report about the Swarm."""
    # The lock is read before its holder is queried: see OLD_LOCK_GRACE_S.
    leader = host.consul.get(LEADER_KEY).get(LEADER_KEY)
    manager: ManagerInfo | None = None
    is_manager_unresponsive = False
    if MANAGER_CONTAINER in state.containers:
        try:
            manager = host.manager.info(state.address)
        except HostError:
            is_manager_unresponsive = True
    node_keys = host.consul.get(NODES_PREFIX)
    return replace(
        state,
        registered=frozenset(key.removeprefix(NODES_PREFIX) for key in node_keys),
        leader=leader,
        manager=manager,
        is_manager_unresponsive=is_manager_unresponsive,
        mismatch_grace=GracePeriod.observe(host, paths.MANAGER_MISMATCH),
    )


def _with_engine_invocation(host: Host, state: MembershipState) -> MembershipState:
    """Add whether the Engine is to be restarted, and which containers did not start with it."""
    pending_text = host.files.read(paths.ENGINE_RESTART_PENDING)
    pending = PendingAction.parse(pending_text)
    invocation = host.systemd.unit(paths.ENGINE_UNIT).invocation
    checked_invocation = host.files.read(paths.STOPPED_CONTAINERS_CHECKED)
    return replace(
        state,
        restart_is_due=awaits_restart(pending),
        invocation=invocation,
        checked_invocation=checked_invocation,
        stopped_containers=_containers_stopped_by_network(host)
        if invocation != checked_invocation
        else (),
    )


def _containers_stopped_by_network(host: Host) -> tuple[str, ...]:
    """Return the names of containers that could not start because of their network, sorted."""
    if not host.engine.info():
        return ()
    failures = host.engine.container_start_errors()  # reasons by name
    names = [name for name, reason in failures.items() if "network" in reason]
    return tuple(sorted(names))


def existing_containers(host: Host) -> dict[str, ContainerState]:
    """Return the existing containers of a classic Swarm by name; needs the System Engine."""
    present = {}
    for name in (JOIN_CONTAINER, MANAGER_CONTAINER):
        container = host.system_engine.container(name)
        if container is not None:
            present[name] = container
    return present


def diff(spec: NodeSpec, state: MembershipState) -> Plan:
    """Make sure that this node's containers run, and the managers and Consul know its Engine."""
    if state.engine is None:
        return wait("docker.service to answer on its socket")
    if state.engine.swarm.state != "inactive":
        return block(
            "this Engine is in a native Swarm, and the cluster's is classic",
            fix=in_words("if nobody needs that one: docker swarm leave --force", "loses-data"),
        )
    if not state.engine.options.get("cluster-store"):
        return wait("the Engine to keep its networks in Consul")
    if state.token is None:
        return wait("the Engine's token for Consul")
    definitions = container_definitions(spec, state.address, state.tls_digest, state.token)
    plan = ensure_containers(spec, state, definitions)
    if spec.is_server and plan is None:
        mismatch = _find_mismatch(state)
        if mismatch is not None:
            return _fix_after_grace_period(state, mismatch)
    if state.mismatch_grace.is_started:  # or the next mismatch would seem to have begun back then
        return change(state.mismatch_grace.clear())
    return plan or _await_registration(spec, state)


# -- Containers


def container_definitions(
    spec: NodeSpec, address: str, tls_digest: str, token: Secret
) -> tuple[Container, ...]:
    """Return the definitions of this node's containers; both share the host's network."""
    join = Container(
        name=JOIN_CONTAINER,
        image=spec.swarm.image,
        entrypoint=("/swarm",),
        command=(
            "join",
            f"--advertise={address}:{port_numbers.ENGINE_PORT}",
            f"--heartbeat={HEARTBEAT_S}s",
            f"--ttl={REGISTRATION_TTL_S}s",
            "--delay=0s",
            daemon_json.CLUSTER_STORE_URL,
        ),
        binds=(),
        config_sha256=_config_digest("", token),
        dns=(dns.ADDRESS,),
        token=token,
    )
    if not spec.is_server:
        return (join,)
    manager = replace(
        join,
        name=MANAGER_CONTAINER,
        command=_manager_command(f"{address}:{port_numbers.CLASSIC_MANAGER_PORT}"),
        binds=(f"{paths.ENGINE_TLS}:{_CONTAINER_TLS_DIRECTORY}:ro",),
        config_sha256=_config_digest(tls_digest, token),
    )
    return join, manager


def _manager_command(address: str) -> tuple[str, ...]:
    return (
        "manage",
        f"--host=tcp://{address}",
        "--replication",
        f"--replication-ttl={LOCK_TTL_S}s",
        f"--advertise={address}",
        "--tlsverify",
        f"--tlscacert={_CONTAINER_TLS_DIRECTORY}/{paths.ENGINE_AUTHORITIES.name}",
        f"--tlscert={_CONTAINER_TLS_DIRECTORY}/{paths.ENGINE_CERTIFICATE.name}",
        f"--tlskey={_CONTAINER_TLS_DIRECTORY}/{paths.ENGINE_CERTIFICATE.name}",
        f"--heartbeat={HEARTBEAT_S}s",
        daemon_json.CLUSTER_STORE_URL,
    )


def _config_digest(tls_digest: str, token: Secret) -> str:
    """Return a digest of what a container reads only at its start, so that a change replaces it."""
    return hashlib.sha256(f"{tls_digest} {token.reveal()}".encode()).hexdigest()


def ensure_containers(
    spec: NodeSpec, state: MembershipState, definitions: Iterable[Container]
) -> Plan | None:
    """Return the next plan towards exactly these containers running; None if they do."""
    unit = state.system_engine
    if unit.enabled == "disabled":  # as with `consul.runtime: binary`
        return change(EnableUnit(paths.SYSTEM_ENGINE_UNIT))
    if unit.active == "inactive":
        return change(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    if not state.system_engine_answers:
        return wait("the System Engine to answer on its socket")
    if not state.has_image:
        get_image = consul_binary.load_or_fetch_image(spec.swarm, has_archive=state.has_archive)
        return change(get_image)
    changes: list[Change] = []
    surplus = dict(state.containers)  # a server that became a worker has one manager too many
    for container in definitions:
        present = surplus.pop(container.name, None)
        start = _start_container(container, present)
        if isinstance(start, Plan):
            return start
        if start is not None:
            changes.append(start)
    changes += [RemoveContainer(name) for name in surplus]
    if not changes:
        return None
    is_starting = any(isinstance(each, (RunContainer, StartContainer)) for each in changes)
    return change(*changes, code="container-not-running" if is_starting else "")


def _start_container(container: Container, present: ContainerState | None) -> Change | Plan | None:
    """Return the change that makes a container run, or None if it does.

    Returns a plan instead if the container has to be waited for, or is in a crash loop.
    """
    if present is None or present.definition != container.definition:
        return RunContainer(container)
    if present.status == "running":
        return None
    if present.status in ("created", "exited"):
        return StartContainer(container.name)
    if present.status != "restarting":  # paused or dead: it cannot be started
        return RunContainer(container)
    if present.restarts < consul_config.CRASH_LOOP_RESTARTS:
        return wait(f"container {container.name} to restart")
    last_line = present.last_lines[-1] if present.last_lines else "its log is empty"
    return block(
        f"container {container.name} does not start: {last_line}",
        fix=read_only(f"{consul_config.SYSTEM_DOCKER_COMMAND} logs {container.name}"),
        code="container-not-running",
    )


# -- Manager mismatches


def _find_mismatch(state: MembershipState) -> ManagerMismatch | None:
    """Compare what this node's manager reports with Consul; None if they agree."""
    session = ""  # of the primary's lock
    primary = ""
    if state.leader is not None and state.leader.session:
        session = state.leader.session
        primary = state.leader.value
    manager = state.manager
    if state.is_manager_unresponsive:  # it may hang, and then its lock expires
        return _mismatch_needing_restart("it listens and gives no answer", UNRESPONSIVE_GRACE_S)
    is_primary = manager is not None and manager.role == "primary"
    if primary == state.manager_endpoint and not is_primary:
        description = f"{session} is of this manager's earlier life"
        release_lock = ReleaseLock(LEADER_KEY, session)
        return ManagerMismatch(description, OLD_LOCK_GRACE_S, release_lock)
    if manager is None:
        return None
    if is_primary and primary != state.manager_endpoint:
        description = f"it takes itself for the primary, which is {primary or 'nobody'}"
        return _mismatch_needing_restart(description, FALSE_PRIMARY_GRACE_S)
    if not manager.primary:
        description = f"it knows of no primary, which is {primary or 'nobody'}"
        return _mismatch_needing_restart(description, NO_PRIMARY_GRACE_S)
    if state.registered and not manager.nodes:
        description = f"it sees none of {len(state.registered)} Engines"
        return _mismatch_needing_restart(description, UNRESPONSIVE_GRACE_S)
    return None


def _mismatch_needing_restart(description: str, grace_s: float) -> ManagerMismatch:
    restart = RestartContainer(MANAGER_CONTAINER, description)
    return ManagerMismatch(description, grace_s, restart)


def _fix_after_grace_period(state: MembershipState, mismatch: ManagerMismatch) -> Plan:
    """Apply the remedy once the same mismatch has persisted for its grace period."""
    return state.mismatch_grace.act_after(
        mismatch.grace_s,
        fault=mismatch.description,
        waiting=wait("the Swarm manager to agree with Consul", private=f": {mismatch.description}"),
        remedy=mismatch.remedy,
    )


# -- Registration


def _await_registration(spec: NodeSpec, state: MembershipState) -> Plan:
    """With the containers running, wait until the managers know this Engine and reach it."""
    if spec.is_server and state.manager is None:
        return wait(f"the Swarm manager to answer at {state.manager_endpoint}")
    if state.engine_endpoint not in state.registered:
        return wait("this Engine to be registered in Consul for Swarm's managers")
    if state.invocation != state.checked_invocation:
        return _handle_engine_start(state)
    if not spec.is_server or state.manager is None:
        return done(f"Engine of classic Swarm, one of {len(state.registered)}")
    return _await_healthy_engine(state, state.manager)


def _handle_engine_start(state: MembershipState) -> Plan:
    """After each start of the Engine, introduce it to other Engines, or restart it.

    It is restarted if it has left the owner's containers without their network. While it cleans up
    after a power cut, 20.10 can lose an overlay network's namespace ("could not get network
    sandbox"), and then starts nothing on that network until its next start. One restart per boot is
    enough, and a reboot removes the marker STOPPED_CONTAINERS_CHECKED.
    """
    mark_checked = WriteFile(paths.STOPPED_CONTAINERS_CHECKED, state.invocation, 0o600)
    if state.stopped_containers and state.checked_invocation is None:
        return change(mark_restart_pending(), mark_checked)
    others = sorted(state.registered - {state.engine_endpoint})[:MAX_INTRODUCTIONS]
    if not others:
        return change(mark_checked)
    addresses = tuple(other.rpartition(":")[0] for other in others)
    return change(IntroduceEngine(state.address, addresses), mark_checked)


def _await_healthy_engine(state: MembershipState, manager: ManagerInfo) -> Plan:
    """Wait until the manager reports this node's Engine as healthy, unless its restart is due."""
    status = manager.nodes.get(state.engine_endpoint, "not known to it yet")
    if status != "Healthy" and not state.restart_is_due:
        return wait("the Swarm manager to reach this node's Engine", private=f": {status}")
    statuses = list(manager.nodes.values())
    healthy = statuses.count("Healthy")
    return done(
        f"{manager.role} of classic Swarm (primary {manager.primary}), {healthy} of "
        f"{len(statuses)} Engines healthy"
    )
