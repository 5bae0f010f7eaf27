"""Lists every check of `diagnose`, causes before consequences, and every source of facts.

Of two failures, the earlier one in CHECKS is treated as the cause, unless a finding says that it
explains the other. CHECKS must follow the order of LAYERS in shared/findings.py.

All sources are read concurrently.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from nodeagent.core import paths
from nodeagent.diagnose import agent, cloud_init, collect, judge, steps
from nodeagent.diagnose.baseline import baseline
from nodeagent.diagnose.collect import RUN, SPEC, FactSource
from nodeagent.diagnose.consul import agent as consul_agent
from nodeagent.diagnose.consul import cluster, facts, services
from nodeagent.diagnose.engine import classic as classic_engine
from nodeagent.diagnose.engine import containers, daemon, daemon_json, data_root, network
from nodeagent.diagnose.engine import facts as engine_facts
from nodeagent.diagnose.host import clock, databases, disks, identity, kernel, memory, packages
from nodeagent.diagnose.limits import limits
from nodeagent.diagnose.network import (
    address,
    dns,
    exposure,
    firewall,
    packet_size,
    peers,
    ports,
    routes,
    rules,
)
from nodeagent.diagnose.services import connections, serving, spread, stacks, tasks
from nodeagent.diagnose.swarm import classic as classic_swarm
from nodeagent.diagnose.swarm import data, membership, nodes, overlay, vanished
from nodeagent.diagnose.units import facts as units_facts
from nodeagent.diagnose.units import units
from nodeagent.diagnose.use import aside, images, ingress, listeners, logs, mounts, names, start
from nodeagent.diagnose.use import containers as use_containers
from nodeagent.diagnose.use import disks as use_disks
from nodeagent.diagnose.use import network as use_network
from nodeagent.diagnose.use import packages as use_packages
from nodeagent.diagnose.use import ports as use_ports
from nodeagent.shared.findings import Check, Facts, Finding, failure, note
from nodeagent.shared.fixes import Fixes, safe

SOURCES: tuple[FactSource[Any], ...] = (
    start.CONTAINER_START,  # first, because it takes longest
    use_network.CONTAINER_NETWORK,
    *collect.SOURCES,
    judge.PROGRESS,
    steps.STEPS,
    disks.DISKS,
    disks.DELETED_FILES,
    disks.UNUSED_IMAGES,
    memory.MEMORY,
    clock.TIME_BOUNDS,
    identity.MACHINE_NAMES,
    kernel.KERNEL,
    kernel.KERNEL_SETTINGS,
    limits.NODE_LIMITS,
    limits.CONTAINER_LIMITS,
    limits.CONTAINER_SPACES,
    limits.ZOMBIES,
    packages.PACKAGES,
    databases.DATABASES,
    address.INTERFACES,
    routes.ROUTES,
    ports.LISTENERS,
    rules.FIREWALL,
    firewall.DROPPED,
    exposure.EXPOSURE,
    packet_size.NARROW_PATHS,
    peers.PEERS,
    dns.RESOLVER,
    units_facts.UNIT_LOGS,
    units_facts.PROCESS_STATES,
    units_facts.JOBS,
    units_facts.UNIT_DETAILS,
    cloud_init.CLOUD_INIT,
    agent.PRIVATE_FILE_MODES,
    agent.WRITABLE_BY_OTHERS,
    steps.AGENT,
    facts.CONSUL_AGENT,
    facts.CONSUL_QUORUM,
    facts.CONSUL_STATUS,
    facts.CONSUL_FILES,
    facts.CONSUL_LOG,
    consul_agent.CONSUL_INGRESS,
    services.CONSUL_DNS,
    services.EXPECTED_SERVICES,
    engine_facts.ENGINE_SERVICE,
    engine_facts.PROGRAM,
    engine_facts.INFO,
    engine_facts.LOG,
    data_root.DATA_ROOT,
    data_root.UNRESTARTED,
    engine_facts.OPTIONS_FILE,
    engine_facts.APPLIED_OPTIONS,
    classic_engine.CLASSIC_PORT,
    daemon.PING,
    network.CHAINS,
    network.OTHER_CHAINS,
    network.BRIDGES,
    network.DNS_ANSWERS,
    containers.RESTART_LOOPS,
    containers.LEAKED_PORTS,
    containers.BIG_LOGS,
    membership.SWARM_FILES,
    membership.SWARM_ENGINE,
    membership.SWARM_MANAGERS,
    membership.SWARM_RECORD,
    nodes.SWARM_NODES,
    vanished.VANISHED,
    classic_swarm.SWARM_CONTAINERS,
    overlay.OVERLAY,
    overlay.UNKNOWN_TASKS,
    data.LOCAL_DATA,
    data.DATA_RISKS,
    data.DATA_PROBLEMS,
    data.REPORT,
    nodes.HANDSHAKES,
    baseline.CHANGES,
    names.NAMES,
    use_ports.PORTS,
    use_ports.FROM_OUTSIDE,
    ingress.UNPUBLISHED,
    logs.LOG_LISTENERS,
    logs.DEFAULT_LOG_ERROR,
    logs.STALLED_LOGS,
    use_disks.DISKS,
    mounts.STALE_MOUNTS,
    mounts.HIDDEN_FILES,
    use_packages.PACKAGE_SOURCES,
    use_packages.UPDATE_ERROR,
    names.CLUSTER_NAMES,
    images.DAMAGED_IMAGES,
    listeners.DEAD_PORTS,
    serving.SILENCES,
    use_containers.CONTAINERS,
    use_containers.LINGERING,
    aside.OUT_OF_SERVICE,
    *tasks.SOURCES,
    spread.UNSPREAD,
    stacks.MIXED,
    stacks.EXPOSED,
    *connections.SOURCES,
)

# The sources whose probes, if they pass, are recorded in the baseline.
BASELINE_PROBES = (
    names.NAMES,
    use_ports.PORTS,
    use_ports.FROM_OUTSIDE,
    use_disks.DISKS,
    use_packages.PACKAGE_SOURCES,
)


# -- Preconditions of a diagnosis


def _check_root(facts: Facts) -> Iterator[Finding]:
    """Note that the user is not root. Facts that need root are reported as unknown."""
    if not facts[RUN]["is_root"]:
        yield note(
            cause="without root much of this node cannot be seen",
            look=("sudo nodeagent diagnose",),
        )


def _check_spec(facts: Facts) -> Iterator[Finding]:
    """Find a spec that is missing or invalid. The agent then does nothing, which explains ag.*."""
    problem = facts[SPEC]["problem"]
    if not problem:
        return
    evidence = str(paths.SPEC)
    # An agent that has started with an invalid spec stays failed.
    fix: Fixes = (
        safe(f"sudoedit {paths.SPEC}"),
        safe(f"systemctl start {paths.AGENT_UNIT}"),
    )
    if facts[SPEC].get("is_missing"):
        evidence = "`nodeagent install` writes it, from your files for --spec and --secrets"
        fix = ()
    yield failure(
        cause=f"the spec is wrong: {problem}",
        evidence=(evidence,),
        fix=fix,
        explains=("ag.*",),
    )


# These come first, because their findings show how far the other checks can be trusted.
RUN_CHECKS = (
    Check("run.root", "run", "diagnose runs as root", _check_root),
    Check("run.spec", "run", "the spec exists and is valid", _check_spec),
)

CHECKS: tuple[Check, ...] = (
    *RUN_CHECKS,
    *disks.CHECKS,
    *memory.CHECKS,
    *clock.CHECKS,
    *identity.CHECKS,
    *kernel.CHECKS,
    *limits.HOST_CHECKS,
    *packages.CHECKS,
    *databases.CHECKS,
    *address.CHECKS,
    *routes.CHECKS,
    *ports.CHECKS,
    *firewall.CHECKS,
    *exposure.CHECKS,
    *packet_size.CHECKS,
    *peers.CHECKS,
    *dns.CHECKS,
    *cloud_init.CHECKS,
    *units.CHECKS,
    *consul_agent.CHECKS,
    *cluster.CHECKS,
    *services.CHECKS,
    *daemon_json.CHECKS,
    *daemon.CHECKS,
    *classic_engine.PORT_CHECKS,
    *daemon.SOCKET_CHECKS,
    *classic_engine.STORE_CHECKS,
    *daemon.STORAGE_CHECKS,
    *network.CHECKS,
    *containers.CHECKS,
    *membership.CHECKS,
    *vanished.CHECKS,
    *nodes.CHECKS,
    *overlay.CHECKS,
    *classic_swarm.CHECKS,
    *overlay.NAME_CHECKS,
    *data.CHECKS,
    *agent.CHECKS,
    *names.CHECKS,
    *start.CHECKS,
    *use_network.CHECKS,
    *images.CHECKS,
    *limits.USE_CHECKS,
    *use_disks.CHECKS,
    *logs.CHECKS,
    *use_containers.CHECKS,
    *tasks.CHECKS,
    *spread.CHECKS,
    *stacks.CHECKS,
    *use_ports.CHECKS,
    *use_packages.CHECKS,
    *aside.CHECKS,
    *listeners.CHECKS,
    *serving.CHECKS,
    *connections.CHECKS,
)
