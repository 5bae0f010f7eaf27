"""Lists every check of `diagnose`, causes before consequences, and every source of facts.

Of two failures, the earlier one in CHECKS is taken for the cause, unless a finding says that it
explains the other. The order of the modules here must be that of LAYERS in diagnose/findings.py.

All sources are read concurrently.
"""

from typing import Any

from nodeagent.diagnose.checks import (
    agent,
    backups,
    boltdb_files,
    can_diagnose,
    cloudinit,
    connections,
    consul,
    consul_cluster,
    container_listeners,
    container_start,
    disruption,
    engine,
    functional,
    host,
    image_layers,
    limits,
    names,
    network,
    packages,
    service_registration,
    swarm,
    swarm_dns,
    units,
)
from nodeagent.diagnose.facts import (
    FactSource,
    active_probes,
    baseline_diff,
    cluster_names,
    common,
    engine_config,
    local_data,
    overlay_ping,
    remote_ports,
    workloads,
)
from nodeagent.diagnose.facts import boltdb_files as boltdb_facts
from nodeagent.diagnose.facts import connections as connections_facts
from nodeagent.diagnose.facts import consul as consul_facts
from nodeagent.diagnose.facts import consul_cluster as consul_cluster_facts
from nodeagent.diagnose.facts import container_listeners as listeners_facts
from nodeagent.diagnose.facts import container_start as start_facts
from nodeagent.diagnose.facts import engine as engine_facts
from nodeagent.diagnose.facts import host as host_facts
from nodeagent.diagnose.facts import image_layers as layers_facts
from nodeagent.diagnose.facts import limits as limits_facts
from nodeagent.diagnose.facts import network as network_facts
from nodeagent.diagnose.facts import packages as packages_facts
from nodeagent.diagnose.facts import service_registration as registration_facts
from nodeagent.diagnose.facts import services as services_facts
from nodeagent.diagnose.facts import steps as steps_facts
from nodeagent.diagnose.facts import swarm as swarm_facts
from nodeagent.diagnose.facts import swarm_dns as swarm_dns_facts
from nodeagent.diagnose.facts import units as units_facts
from nodeagent.diagnose.findings import Check

SOURCES: tuple[FactSource[Any], ...] = (
    *start_facts.SOURCES,  # first, because it takes longest
    *common.SOURCES,
    *steps_facts.SOURCES,
    *host_facts.SOURCES,
    *limits_facts.SOURCES,
    *packages_facts.SOURCES,
    *boltdb_facts.SOURCES,
    *network_facts.SOURCES,
    *units_facts.SOURCES,
    *consul_facts.SOURCES,
    *consul_cluster_facts.SOURCES,
    *registration_facts.SOURCES,
    *engine_config.SOURCES,
    *engine_facts.SOURCES,
    *swarm_facts.SOURCES,
    *overlay_ping.SOURCES,
    *swarm_dns_facts.SOURCES,
    *local_data.SOURCES,
    *baseline_diff.SOURCES,
    *active_probes.SOURCES,
    *cluster_names.SOURCES,
    *layers_facts.SOURCES,
    *listeners_facts.SOURCES,
    *workloads.SOURCES,
    *remote_ports.SOURCES,
    *services_facts.SOURCES,
    *connections_facts.SOURCES,
)

CHECKS: tuple[Check, ...] = (
    *can_diagnose.CHECKS,
    *host.CHECKS,
    *limits.HOST_CHECKS,
    *packages.CHECKS,
    *boltdb_files.CHECKS,
    *network.CHECKS,
    *cloudinit.CHECKS,
    *units.CHECKS,
    *consul.CHECKS,
    *consul_cluster.CHECKS,
    *service_registration.CHECKS,
    *engine.CHECKS,
    *swarm.CHECKS,
    *swarm_dns.CHECKS,
    *disruption.CHECKS,
    *backups.CHECKS,
    *agent.CHECKS,
    *names.CHECKS,
    *container_start.CHECKS,
    *image_layers.CHECKS,
    *limits.USE_CHECKS,
    *functional.CHECKS,
    *container_listeners.CHECKS,
    *connections.CHECKS,
)
