"""The step `services`: registers this node, its Engine and a server's Swarm manager in Consul.

A service is passing only while something checks it. Consul itself connects to the Swarm manager's
port, and the agent updates the TTL checks of the node and its Engine (agent/status.py). If the
agent ends, these checks fail after CHECK_TTL_S.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping
from dataclasses import replace

from nodeagent import __build__, __version__
from nodeagent.agent.converge.cluster_changes import DeregisterService, RegisterService
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.steps import mtu, swarm_mode
from nodeagent.agent.steps.consul_config import restart_consul
from nodeagent.agent.steps.deferred import ADOPTED_META_KEY
from nodeagent.agent.steps.secrets import TokensFile
from nodeagent.core import json_records, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import (
    ABSENT,
    ENGINE_SERVICE,
    MANAGER_SERVICE,
    NODE_SERVICE,
    EngineInfo,
    ManagerInfo,
    Service,
)
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec

TTL_CHECKED_SERVICES = (NODE_SERVICE, ENGINE_SERVICE)  # the agent updates their TTL checks
CHECK_TTL_S = 90  # updates come about every 30 s, so only three missed updates fail the check
# If a worker's Consul loses the servers just before it fetches a token's policies, it caches that
# they do not exist, and only a restart clears that (consul agent/consul/acl.go,
# `collectPoliciesForIdentity`). Other cached denials expire after 30 s.
DENIAL_GRACE_S = 60.0


@frozen_dataclass
class ServicesState:
    """The services that this node offers, and its registrations in Consul."""

    address: str  # this node's cluster address
    engine: EngineInfo | None  # None while it does not answer
    registered: Mapping[str, Service]  # by nodeagent on this node, by the service's id
    is_classic: bool = False
    manager: ManagerInfo | None = None  # of a classic Swarm; None while it does not answer
    token_digest: str = ""  # of this node's token in Consul; "" without one
    own_mtu: int = mtu.DEFAULT_MTU
    recorded_mtu: str = ""  # the cluster's, in Consul
    cached_mtu: str | None = None  # the copy of it on this disk
    is_adopted: bool = False
    is_denied: bool = False  # by this worker's Consul, although the servers accept the token
    denial_grace: GracePeriod = GracePeriod(paths.CONSUL_DENIAL)


def observe(spec: NodeSpec, host: Host) -> ServicesState:
    address = node_address(spec, host)
    engine = host.engine.info()
    is_classic = swarm_mode.decide(spec, host, engine).is_classic
    manager = None
    if is_classic and spec.is_server:
        with contextlib.suppress(HostError):
            manager = host.manager.info(address)
    mtu_key = KvKeys(spec.key_prefix).mtu
    registered = host.consul.services()
    # Consul lists no services to a token that it denies, so a healthy node is spared the request.
    may_be_denied = spec.is_secured and not spec.is_server and not registered
    return ServicesState(
        address=address,
        engine=engine,
        registered=registered,
        is_classic=is_classic,
        manager=manager,
        token_digest=node_token_digest(host.files),
        own_mtu=mtu.read_node_mtu(host),
        recorded_mtu=readable_entries(spec, host).get(mtu_key, ABSENT).value,
        cached_mtu=host.files.read(paths.CLUSTER_MTU),
        is_adopted=Adoption.is_adopted_engine(host.files, engine),
        is_denied=may_be_denied and host.consul.denies_token(),
        denial_grace=GracePeriod.observe(host, paths.CONSUL_DENIAL),
    )


def node_token_digest(files: Files) -> str:
    """Return the first digits of the digest of this node's Consul token; "" if it has none.

    Consul syncs a service to the servers with the token that it was registered with, and stops
    syncing once that token is deleted (consul agent/local/state.go, `syncCheck`). So a service has
    this digest in its metadata, and a node with a new token registers it again.
    """
    written = json_records.parse(TokensFile, files.read(paths.CONSUL_TOKENS))
    token = written.token if written else ""
    return hashlib.sha256(token.encode()).hexdigest()[:8] if token else ""


def diff(spec: NodeSpec, state: ServicesState) -> Plan:
    """Register what is missing or has changed, and deregister what this node no longer offers."""
    if state.is_denied:
        return state.denial_grace.act_after(
            DENIAL_GRACE_S,
            fault="",
            waiting=wait(
                "Consul to accept this node's token, or else to be restarted after "
                f"{DENIAL_GRACE_S:.0f} seconds"
            ),
            remedy=restart_consul(spec, "it denies a token that the servers accept"),
        )
    if state.denial_grace.is_started:
        return change(state.denial_grace.clear())
    if state.engine is None:
        return wait("docker.service to answer on its socket")
    if state.is_classic and spec.is_server and state.manager is None:
        return wait("the Swarm manager to answer")
    services = desired_services(
        spec,
        state.address,
        state.engine,
        state.manager,
        state.token_digest,
        state.own_mtu,
    )
    if state.is_adopted:
        services = tuple(map(_with_adopted_meta, services))
    missing = [service for service in services if state.registered.get(service.id) != service]
    offered_ids = {service.id for service in services}
    stale = sorted(state.registered.keys() - offered_ids)
    mtu_changes = [*mtu.cache_cluster_mtu(state.recorded_mtu, state.cached_mtu)]
    if missing or stale or mtu_changes:
        return change(*map(RegisterService, missing), *map(DeregisterService, stale), *mtu_changes)
    names = ", ".join(service.name for service in services)
    return done(f"registered: {names}")


def _with_adopted_meta(service: Service) -> Service:
    return replace(service, meta={**service.meta, ADOPTED_META_KEY: "yes"})


def desired_services(
    spec: NodeSpec,
    address: str,
    engine: EngineInfo,
    classic_manager: ManagerInfo | None = None,
    token_digest: str = "",
    own_mtu: int = mtu.DEFAULT_MTU,
) -> tuple[Service, ...]:
    """Return the services that this node offers, the Swarm manager first.

    A classic Swarm's manager has its role as a tag, so that clients find the primary by SRV.
    `token_digest` is the result of `node_token_digest`.
    """
    node_id = engine.swarm.node_id
    token_meta = {"access": token_digest} if token_digest else {}
    build_meta = {"build": __build__} if __build__ else {}
    mtu_meta = {"mtu": str(own_mtu)} if own_mtu < mtu.DEFAULT_MTU else {}
    node = Service(
        name=NODE_SERVICE,
        port=0,
        tags=(spec.role,),
        meta={
            "cluster": spec.cluster,
            "version": __version__,
            "swarm_node": node_id,
            **token_meta,
            **build_meta,
            **mtu_meta,
        },
        ttl_s=CHECK_TTL_S,
    )
    docker = Service(
        name=ENGINE_SERVICE,
        port=0,
        tags=(),
        meta={"version": engine.version, **token_meta},
        ttl_s=CHECK_TTL_S,
    )
    if not spec.is_server:
        return node, docker
    port = port_numbers.SWARM_MANAGER_PORT
    tags: tuple[str, ...] = ()
    if classic_manager is not None:
        port = port_numbers.CLASSIC_MANAGER_PORT
        tags = (classic_manager.role,)
    manager = Service(
        name=MANAGER_SERVICE,
        port=port,
        tags=tags,
        meta={"swarm": engine.swarm.cluster_id, "swarm_node": node_id, **token_meta},
        tcp=f"{address}:{port}",
    )
    return manager, node, docker


STEP = Step("services", requires=("swarm",), observe=observe, diff=diff)
