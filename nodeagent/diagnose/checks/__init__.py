"""Every check of `diagnose`, in the order of blame, and every source of facts they judge.

Of two failures the one that stands further up is taken for the cause, unless a finding says that it
explains the other. The order of modules here has to be that of LAYERS in diagnose/findings.py.

The sources have no order: all are read at the same time.
"""

from typing import Any

from nodeagent.diagnose.checks import (
    agent,
    backups,
    cloudinit,
    consul,
    containers,
    databases,
    engine,
    host,
    network,
    packages,
    peers,
    run,
    swarm,
    task_names,
    units,
    use,
)
from nodeagent.diagnose.facts import Source, before, engine_config, meant, trials
from nodeagent.diagnose.facts import consul as consul_facts
from nodeagent.diagnose.facts import containers as containers_facts
from nodeagent.diagnose.facts import databases as databases_facts
from nodeagent.diagnose.facts import engine as engine_facts
from nodeagent.diagnose.facts import host as host_facts
from nodeagent.diagnose.facts import network as network_facts
from nodeagent.diagnose.facts import overlay as overlay_facts
from nodeagent.diagnose.facts import packages as packages_facts
from nodeagent.diagnose.facts import peers as peers_facts
from nodeagent.diagnose.facts import run as run_facts
from nodeagent.diagnose.facts import steps as steps_facts
from nodeagent.diagnose.facts import swarm as swarm_facts
from nodeagent.diagnose.facts import task_names as task_names_facts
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
    *before.SOURCES,
    *trials.SOURCES,
    *meant.SOURCES,
)

CHECKS: tuple[Check, ...] = (
    *run.CHECKS,
    *host.CHECKS,
    *packages.CHECKS,
    *databases.CHECKS,
    *network.CHECKS,
    *cloudinit.CHECKS,
    *units.CHECKS,
    *consul.CHECKS,
    *peers.CHECKS,
    *containers.CHECKS,
    *engine.CHECKS,
    *swarm.CHECKS,
    *task_names.CHECKS,
    *backups.CHECKS,
    *agent.CHECKS,
    *use.CHECKS,
)
