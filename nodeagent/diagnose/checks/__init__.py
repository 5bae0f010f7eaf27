"""Every check of `diagnose`, in the order of blame, and every source of facts they judge.

Of two failures the one that stands further up is taken for the cause, unless a finding says that it
explains the other. The order of modules here has to be that of LAYERS in diagnose/findings.py.

The sources have no order: all are read at the same time.
"""

from typing import Any

from nodeagent.diagnose.checks import (
    agent,
    backups,
    boltdb_files,
    cloudinit,
    consul,
    consul_cluster,
    engine,
    functional,
    host,
    network,
    packages,
    preconditions,
    service_dns,
    service_registration,
    swarm,
    units,
)
from nodeagent.diagnose.facts import Source, active_probes, baseline_diff, engine_config, workloads
from nodeagent.diagnose.facts import boltdb_files as databases_facts
from nodeagent.diagnose.facts import consul as consul_facts
from nodeagent.diagnose.facts import consul_cluster as peers_facts
from nodeagent.diagnose.facts import engine as engine_facts
from nodeagent.diagnose.facts import host as host_facts
from nodeagent.diagnose.facts import network as network_facts
from nodeagent.diagnose.facts import overlay as overlay_facts
from nodeagent.diagnose.facts import packages as packages_facts
from nodeagent.diagnose.facts import preconditions as run_facts
from nodeagent.diagnose.facts import service_dns as task_names_facts
from nodeagent.diagnose.facts import service_registration as containers_facts
from nodeagent.diagnose.facts import steps as steps_facts
from nodeagent.diagnose.facts import swarm as swarm_facts
from nodeagent.diagnose.facts import units as units_facts
from nodeagent.diagnose.findings import Check

SOURCES: tuple[Source[Any], ...] = (
    *run_facts.SOURCES,
    *steps_facts.SOURCES,
    *host_facts.SOURCES,
    *packages_facts.SOURCES,
    *databases_facts.SOURCES,
    *network_facts.SOURCES,
    *units_facts.SOURCES,
    *consul_facts.SOURCES,
    *peers_facts.SOURCES,
    *containers_facts.SOURCES,
    *engine_config.SOURCES,
    *engine_facts.SOURCES,
    *swarm_facts.SOURCES,
    *overlay_facts.SOURCES,
    *task_names_facts.SOURCES,
    *baseline_diff.SOURCES,
    *active_probes.SOURCES,
    *workloads.SOURCES,
)

CHECKS: tuple[Check, ...] = (
    *preconditions.CHECKS,
    *host.CHECKS,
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
    *service_dns.CHECKS,
    *backups.CHECKS,
    *agent.CHECKS,
    *functional.CHECKS,
)
