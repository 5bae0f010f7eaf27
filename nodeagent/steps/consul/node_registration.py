"""Consul's catalogue names this node, its Engine and, on servers, its Swarm manager; honestly.

A service is passing only while somebody has looked: Consul connects to the Swarm manager's port by
itself, and the agent's loop vouches for the node and its Engine (agent/main_loop.py). If the agent
ends, their checks fail once TTL_S is over.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace

from nodeagent import __build__, __version__, paths
from nodeagent.converge.cluster_changes import Deregister, Register
from nodeagent.converge.plan import Plan, Step, change, done, wait
from nodeagent.errors import HostError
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
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul.acl import serial_and_token
from nodeagent.steps.node.adoption import ADOPTED, Adoption
from nodeagent.steps.records.drain_records import ABLE
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm import mode, overlay_mtu

VOUCHED = (NODE_SERVICE, ENGINE_SERVICE)  # whose checks the loop passes or fails
TTL_S = 90  # the loop vouches every 30 s or so; one late round is no alarm, three are


@dataclass(frozen=True)
class ServicesState:
    """What this node offers, and what Consul has of it."""

    address: str  # this node's cluster address
    engine: EngineInfo | None  # None while it does not answer
    registered: Mapping[str, Service]  # by nodeagent on this node, by the service's id
    is_classic: bool = False
    manager: ManagerInfo | None = None  # of a classic Swarm; None while it does not answer
    access: str = ""  # tells this node's token in Consul from others; "" without one
    release: str = ""  # the digest of nodeagent's file, where this server gives it to others
    own_mtu: int = overlay_mtu.USUAL
    recorded_mtu: str = ""  # the cluster's, in Consul and on this disk
    noted_mtu: str | None = None
    is_adopted: bool = False


def observe(spec: NodeSpec, host: Host) -> ServicesState:
    address = address_of(spec, host)
    engine = host.engine.info()
    is_classic = mode.decide(spec, host, engine).is_classic
    manager = None
    if is_classic and spec.is_server:
        with contextlib.suppress(HostError):
            manager = host.manager.info(address)
    release = ""
    if spec.is_server and "nodeagent" in spec.updates.packages:
        release = (host.files.read(paths.RELEASE_DIGEST) or "").strip()
    mtu_key = Keys(spec.key_prefix).mtu
    return ServicesState(
        address=address,
        engine=engine,
        registered=host.consul.services(),
        is_classic=is_classic,
        manager=manager,
        access=access_digest(host.files),
        release=release,
        own_mtu=overlay_mtu.of_node(host),
        recorded_mtu=host.consul.get(mtu_key).get(mtu_key, ABSENT).value,
        noted_mtu=host.files.read(paths.CLUSTER_MTU),
        is_adopted=Adoption.is_of(host.files, engine),
    )


def access_digest(files: Files) -> str:
    """Return a few digits of the digest of the token that this node shows to Consul.

    Consul tells its servers of a service with the token that it was registered with, and of nothing
    once that is gone (consul agent/local/state.go, `syncCheck`). So a service has this among its
    metadata, and a node with another token registers it again.
    """
    known = serial_and_token(files.read(paths.CONSUL_TOKENS))
    token = known[1].reveal() if known else ""
    return hashlib.sha256(token.encode()).hexdigest()[:8] if token else ""


def diff(spec: NodeSpec, state: ServicesState) -> Plan:
    """Register what is missing or has changed, and take out what this node no longer offers."""
    if state.engine is None:
        return wait("docker.service to answer on its socket")
    if state.is_classic and spec.is_server and state.manager is None:
        return wait("the Swarm manager to answer")
    services = services_of(
        spec, state.address, state.engine, state.manager, state.access, state.release, state.own_mtu
    )
    if state.is_adopted:
        services = tuple(map(_as_adopted, services))
    missing = [service for service in services if state.registered.get(service.id) != service]
    offered_ids = {service.id for service in services}
    stale = sorted(state.registered.keys() - offered_ids)
    notes = [*overlay_mtu.note(state.recorded_mtu, state.noted_mtu)]
    if missing or stale or notes:
        return change(*map(Register, missing), *map(Deregister, stale), *notes)
    names = ", ".join(service.name for service in services)
    return done(f"registered: {names}")


def _as_adopted(service: Service) -> Service:
    return replace(service, meta={**service.meta, ADOPTED: "yes"})


def services_of(
    spec: NodeSpec,
    address: str,
    engine: EngineInfo,
    classic_manager: ManagerInfo | None = None,
    access: str = "",
    release: str = "",
    own_mtu: int = overlay_mtu.USUAL,
) -> tuple[Service, ...]:
    """Return the services that this node offers, the Swarm manager first.

    A classic Swarm's manager has its role for a tag, so that clients find the primary by SRV.
    `access` is what `access_digest` returned. `release` is the digest of the nodeagent that this
    server has for others.
    """
    node_id = engine.swarm.node_id
    by_token = {"access": access} if access else {}
    # For acting servers of release 0.1.0; later ones read where only servers can write.
    by_release = {"release": release} if release else {}
    by_build = {"build": __build__} if __build__ else {}
    by_mtu = {"mtu": str(own_mtu)} if own_mtu < overlay_mtu.USUAL else {}
    node = Service(
        name=NODE_SERVICE,
        port=0,
        tags=(spec.role,),
        meta={
            "cluster": spec.cluster,
            "version": __version__,
            "swarm_node": node_id,
            **by_token,
            **by_release,
            **by_build,
            **by_mtu,
            **(ABLE if spec.is_server else {}),
        },
        ttl_s=TTL_S,
    )
    docker = Service(
        name=ENGINE_SERVICE,
        port=0,
        tags=(),
        meta={"version": engine.version, **by_token},
        ttl_s=TTL_S,
    )
    if not spec.is_server:
        return node, docker
    port = paths.SWARM_MANAGER_PORT
    tags: tuple[str, ...] = ()
    if classic_manager is not None:
        port = paths.CLASSIC_MANAGER_PORT
        tags = (classic_manager.role,)
    manager = Service(
        name=MANAGER_SERVICE,
        port=port,
        tags=tags,
        meta={"swarm": engine.swarm.cluster_id, "swarm_node": node_id, **by_token},
        tcp=f"{address}:{port}",
    )
    return manager, node, docker


STEP = Step("services", requires=("swarm",), observe=observe, diff=diff)
