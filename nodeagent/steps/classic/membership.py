"""Classic Swarm: this Engine is registered in Consul for Swarm's managers, one on each server.

`swarm join` registers the Engine, and `swarm manage` is a manager; both are containers of the
System Engine (Swarm 1.2.9). Each Engine keeps its overlay networks in Consul.

The managers choose a primary by a lock in Consul, whose value names it. A manager can be wrong
about that: one that died and is back finds its own old lock in its way, and one that was cut off
can take itself for the primary still. So what it says of itself is compared with the lock, and a
contradiction that lasts (the *_DOUBT_S below) is ended. `docs/decisions/0013-classic-swarm.md` has
the reasons.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from nodeagent import paths
from nodeagent.converge.changes import (
    Change,
    EnableUnit,
    RemoveContainer,
    RemoveFile,
    RestartContainer,
    RunContainer,
    StartContainer,
    StartUnit,
    WriteFile,
)
from nodeagent.converge.classic_changes import IntroduceEngine
from nodeagent.converge.cluster_changes import ReleaseLock
from nodeagent.converge.grace_period import outlast
from nodeagent.converge.plan import Plan, block, change, done, wait
from nodeagent.errors import HostError, Secret
from nodeagent.machine.model import Container, ContainerState, EngineInfo, Entry, ManagerInfo, Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec import engine_options
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.classic import engine_port
from nodeagent.steps.consul import consul_config
from nodeagent.steps.engine.engine_state import Pending, awaits_restart
from nodeagent.steps.node import dns, service_prerequisites

# Names of the containers.
JOIN = "swarm-join"
MANAGER = "swarm-manager"

# Keys in Consul that Swarm itself writes.
NODES = "docker/swarm/nodes/"  # below it, the ip:port of each Engine that is registered
LEADER = "docker/swarm/leader"  # the primary's lock; its value is that manager's ip:port

# The shortest that Consul's sessions allow (10 s) is half of a lock's time, and all of what a
# registration may be silent (classicswarm discovery/kv, libkv store/consul `renewSession`).
LOCK_TTL_S = 20
REGISTRATION_TTL_S = 20
HEARTBEAT_S = 5

# How long a manager may contradict Consul before it counts: the two are asked one after the other,
# and a manager learns of a new primary a moment after it is one.
LOCK_DOUBT_S = 2.0
ROLE_DOUBT_S = 5.0
NODES_DOUBT_S = 30.0
# A manager that lost Consul, or was there before it, asks again only after 10 s (classicswarm
# cli/manage.go, `defaultRecoverTime`).
PRIMARY_DOUBT_S = 2.0

#: To how many others an Engine is introduced. All nodes take the same ones, so that one is enough;
#: the rest are for those that do not run just then.
INTRODUCTIONS = 3
CRASH_LOOP = 3  # starts by the Engine, after which a container is said not to start
_TLS = "/tls"  # where a manager's container has the certificates of the Engine's port


@dataclass(frozen=True)
class MembershipState:
    """This node's two Engines, its Swarm containers, and what Consul and the manager say."""

    address: str  # this machine's in the cluster, without a port
    engine: EngineInfo | None  # None: it does not answer
    system_engine: Unit
    engine_answers: bool = False  # the System Engine
    has_image: bool = False  # the System Engine, Swarm's
    archive_is_here: bool = False  # of that image
    containers: Mapping[str, ContainerState] = field(default_factory=dict)  # by name
    token: Secret | None = None  # the Engine's for Consul, which the containers share
    tls: str = ""  # a digest of the node's certificate and of the CA's
    registered: frozenset[str] = frozenset()  # the ip:port of each Engine in Consul
    leader: Entry | None = None  # the primary's lock
    manager: ManagerInfo | None = None  # what this node's manager says of itself
    is_unclear: bool = False  # the manager listens, and gives no answer of use
    doubt: str | None = None  # the contradiction noted last, and since when
    now_s: float = 0.0  # by the monotonic clock
    restart_is_due: bool = False  # the Engine's, which is made in its turn
    run: str = ""  # of the Engine: systemd gives each start another id
    run_looked_at: str | None = ""  # the last run in which `stranded` was asked
    stranded: tuple[str, ...] = ()  # containers of the owner's that did not start with the Engine

    @property
    def engine_at(self) -> str:
        return f"{self.address}:{paths.ENGINE_PORT}"

    @property
    def manager_at(self) -> str:
        return f"{self.address}:{paths.CLASSIC_MANAGER_PORT}"


def look_for_image(spec: NodeSpec, host: Host) -> MembershipState:
    """Observe what `containers_run` needs of a machine that is in no cluster yet."""
    unit = host.systemd.unit(paths.SYSTEM_ENGINE_UNIT)
    answers = unit.is_active and host.system_engine.info() is not None
    archive = paths.IMAGES / (spec.swarm.sha256 or "none")
    return MembershipState(
        address="",
        engine=None,
        system_engine=unit,
        engine_answers=answers,
        has_image=answers and host.system_engine.has_image(spec.swarm.image),
        archive_is_here=host.files.exists(archive),
    )


def observe(spec: NodeSpec, host: Host) -> MembershipState:
    state = look_for_image(spec, host)
    state = replace(
        state,
        address=address_of(spec, host),
        engine=host.engine.info(),
        containers=containers(host) if state.engine_answers else {},
        token=engine_port.token(host),
        tls=_certificates_digest(host),
    )
    state = _with_managers_view(host, state)
    return _with_engines_run(host, state)


def _certificates_digest(host: Host) -> str:
    certificate = host.files.read(paths.ENGINE_CERTIFICATE) or ""
    authorities = host.files.read(paths.ENGINE_AUTHORITIES) or ""
    return hashlib.sha256(f"{certificate}{authorities}".encode()).hexdigest()


def _with_managers_view(host: Host, state: MembershipState) -> MembershipState:
    """Add what Consul and this node's manager say of the Swarm."""
    # The lock before its holder: see LOCK_DOUBT_S.
    leader = host.consul.get(LEADER).get(LEADER)
    manager: ManagerInfo | None = None
    is_unclear = False
    if MANAGER in state.containers:
        try:
            manager = host.manager.info(state.address)
        except HostError:
            is_unclear = True
    node_keys = host.consul.get(NODES)
    return replace(
        state,
        registered=frozenset(key.removeprefix(NODES) for key in node_keys),
        leader=leader,
        manager=manager,
        is_unclear=is_unclear,
        doubt=host.files.read(paths.MANAGER_MISMATCH),
        now_s=host.clock.monotonic(),
    )


def _with_engines_run(host: Host, state: MembershipState) -> MembershipState:
    """Add whether the Engine is to be restarted, and what did not start with it."""
    pending_text = host.files.read(paths.ENGINE_RESTART_PENDING)
    pending = Pending.parse(pending_text)
    run = host.systemd.unit(paths.ENGINE_UNIT).invocation
    run_looked_at = host.files.read(paths.STOPPED_CONTAINERS_CHECKED)
    return replace(
        state,
        restart_is_due=awaits_restart(pending),
        run=run,
        run_looked_at=run_looked_at,
        stranded=_stranded(host) if run != run_looked_at else (),
    )


def _stranded(host: Host) -> tuple[str, ...]:
    """Return the names of containers that could not start because of their network, sorted."""
    if not host.engine.info():
        return ()
    failures = host.engine.stranded()  # reasons by name
    names = [name for name, reason in failures.items() if "network" in reason]
    return tuple(sorted(names))


def containers(host: Host) -> dict[str, ContainerState]:
    """Return a classic Swarm's containers that are there, by name; needs the System Engine."""
    present = {}
    for name in (JOIN, MANAGER):
        container = host.system_engine.container(name)
        if container is not None:
            present[name] = container
    return present


def diff(spec: NodeSpec, state: MembershipState) -> Plan:
    """Have this node's containers run, and the managers and Consul know its Engine."""
    if state.engine is None:
        return wait("docker.service to answer on its socket")
    if state.engine.swarm.state != "inactive":
        return block(
            "this Engine is in a native Swarm, and the cluster's is classic",
            fix="if nobody needs that one: docker swarm leave --force",
        )
    if not state.engine.options.get("cluster-store"):
        return wait("the Engine to keep its networks in Consul")
    if state.token is None:
        return wait("the Engine's token for Consul")
    definitions = container_definitions(spec, state.address, state.tls, state.token)
    plan = containers_run(spec, state, definitions)
    if spec.is_server and plan is None:
        contradiction = _contradiction(state)
        if contradiction is not None:
            return _outlast(state, contradiction)
    if state.doubt is not None:  # or the next one would seem to have lasted since then
        return change(RemoveFile(paths.MANAGER_MISMATCH))
    return plan or _is_registered(spec, state)


# -- the containers


def container_definitions(
    spec: NodeSpec, address: str, tls: str, token: Secret
) -> tuple[Container, ...]:
    """Return how this node's containers are to be made; both share the host's network."""
    join = Container(
        name=JOIN,
        image=spec.swarm.image,
        entrypoint=("/swarm",),
        command=(
            "join",
            f"--advertise={address}:{paths.ENGINE_PORT}",
            f"--heartbeat={HEARTBEAT_S}s",
            f"--ttl={REGISTRATION_TTL_S}s",
            "--delay=0s",
            engine_options.STORE_URL,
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
        name=MANAGER,
        command=_manager_command(f"{address}:{paths.CLASSIC_MANAGER_PORT}"),
        binds=(f"{paths.ENGINE_TLS}:{_TLS}:ro",),
        config_sha256=_config_digest(tls, token),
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
        f"--tlscacert={_TLS}/{paths.ENGINE_AUTHORITIES.name}",
        f"--tlscert={_TLS}/{paths.ENGINE_CERTIFICATE.name}",
        f"--tlskey={_TLS}/{paths.ENGINE_CERTIFICATE.name}",
        f"--heartbeat={HEARTBEAT_S}s",
        engine_options.STORE_URL,
    )


def _config_digest(tls: str, token: Secret) -> str:
    """Change with all that a container reads only when it starts, so that a new one replaces it."""
    return hashlib.sha256(f"{tls} {token.reveal()}".encode()).hexdigest()


def containers_run(
    spec: NodeSpec, state: MembershipState, definitions: Iterable[Container]
) -> Plan | None:
    """Return what is left to do until just these containers run; None when they do."""
    unit = state.system_engine
    if unit.enabled == "disabled":  # as with `consul.runtime: binary`
        return change(EnableUnit(paths.SYSTEM_ENGINE_UNIT))
    if unit.active == "inactive":
        return change(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    if not state.engine_answers:
        return wait("the System Engine to answer on its socket")
    if not state.has_image:
        bring_image = service_prerequisites.bring_image(spec.swarm, is_here=state.archive_is_here)
        return change(bring_image)
    changes: list[Change] = []
    surplus = dict(state.containers)  # a server that became a worker has one manager too many
    for container in definitions:
        present = surplus.pop(container.name, None)
        start = _start(container, present)
        if isinstance(start, Plan):
            return start
        if start is not None:
            changes.append(start)
    changes += [RemoveContainer(name) for name in surplus]
    is_starting = any(isinstance(each, (RunContainer, StartContainer)) for each in changes)
    return (
        change(*changes, code="container-not-running" if is_starting else "") if changes else None
    )


def _start(container: Container, present: ContainerState | None) -> Change | Plan | None:
    """Return what makes a container run; a plan where it has to be waited for or does not start."""
    if present is None or present.definition != container.definition:
        return RunContainer(container)
    if present.status == "running":
        return None
    if present.status in ("created", "exited"):
        return StartContainer(container.name)
    if present.status != "restarting":  # paused or dead: no start helps
        return RunContainer(container)
    if present.restarts < CRASH_LOOP:
        return wait(f"container {container.name} to restart")
    last_line = present.last_lines[-1] if present.last_lines else "its log is empty"
    return block(
        f"container {container.name} does not start: {last_line}",
        fix=f"{consul_config.SYSTEM_DOCKER} logs {container.name}",
        code="container-not-running",
    )


# -- what the manager believes


@dataclass(frozen=True)
class Contradiction:
    """Something that this node's manager and Consul do not agree on."""

    description: str
    lasts_s: float  # for how long it has to last before it is ended
    cure: Change


def _contradiction(state: MembershipState) -> Contradiction | None:
    session = ""  # of the primary's lock
    primary = ""
    if state.leader is not None and state.leader.session:
        session = state.leader.session
        primary = state.leader.value
    manager = state.manager
    if state.is_unclear:  # hung, perhaps; then its lock ends by itself
        return _restart_manager("it listens and gives no answer", NODES_DOUBT_S)
    is_primary = manager is not None and manager.role == "primary"
    if primary == state.manager_at and not is_primary:
        description = f"{session} is of this manager's earlier life"
        release_lock = ReleaseLock(LEADER, session)
        return Contradiction(description, LOCK_DOUBT_S, release_lock)
    if manager is None:
        return None
    if is_primary and primary != state.manager_at:
        description = f"it takes itself for the primary, which is {primary or 'nobody'}"
        return _restart_manager(description, ROLE_DOUBT_S)
    if not manager.primary:
        description = f"it knows of no primary, which is {primary or 'nobody'}"
        return _restart_manager(description, PRIMARY_DOUBT_S)
    if state.registered and not manager.nodes:
        description = f"it sees none of {len(state.registered)} Engines"
        return _restart_manager(description, NODES_DOUBT_S)
    return None


def _restart_manager(description: str, lasts_s: float) -> Contradiction:
    restart = RestartContainer(MANAGER, description)
    return Contradiction(description, lasts_s, restart)


def _outlast(state: MembershipState, contradiction: Contradiction) -> Plan:
    """Act once the same contradiction has lasted; until then remember since when it does."""
    return outlast(
        paths.MANAGER_MISMATCH,
        state.doubt,
        state.now_s,
        contradiction.description,
        contradiction.lasts_s,
        f"the Swarm manager to agree with Consul: {contradiction.description}",
        contradiction.cure,
    )


# -- what the managers and Consul know of this Engine


def _is_registered(spec: NodeSpec, state: MembershipState) -> Plan:
    """The containers run: wait until the managers know this Engine, and reach it."""
    if spec.is_server and state.manager is None:
        return wait(f"the Swarm manager to answer at {state.manager_at}")
    if state.engine_at not in state.registered:
        return wait("this Engine to be registered in Consul for Swarm's managers")
    if state.run != state.run_looked_at:
        return _look_at_run(state)
    if not spec.is_server or state.manager is None:
        return done(f"Engine of classic Swarm, one of {len(state.registered)}")
    return _is_healthy(state, state.manager)


def _look_at_run(state: MembershipState) -> Plan:
    """Introduce an Engine that has started, or restart it.

    It is restarted where it has left the owner's containers without their network.

    While it cleans up after a power cut, 20.10 can lose an overlay network's namespace ("could not
    get network sandbox") and then starts nothing on it; its next start does. Once a boot is enough:
    STRANDED_SEEN does not outlast one.
    """
    note_run = WriteFile(paths.STOPPED_CONTAINERS_CHECKED, state.run, 0o600)
    if state.stranded and state.run_looked_at is None:
        pending = Pending("restart", 0)
        restart = WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)
        return change(restart, note_run)
    others = sorted(state.registered - {state.engine_at})[:INTRODUCTIONS]
    if not others:
        return change(note_run)
    addresses = tuple(other.rpartition(":")[0] for other in others)
    return change(IntroduceEngine(state.address, addresses), note_run)


def _is_healthy(state: MembershipState, manager: ManagerInfo) -> Plan:
    status = manager.nodes.get(state.engine_at, "not known to it yet")
    if status != "Healthy" and not state.restart_is_due:
        return wait(f"the Swarm manager to reach this node's Engine: {status}")
    statuses = list(manager.nodes.values())
    healthy = statuses.count("Healthy")
    return done(
        f"{manager.role} of classic Swarm (primary {manager.primary}), {healthy} of "
        f"{len(statuses)} Engines healthy"
    )
