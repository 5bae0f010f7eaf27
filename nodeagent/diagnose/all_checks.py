"""Lists every check of `diagnose`, causes before consequences, and every source of facts.

Of two failures, the earlier one in CHECKS is taken for the cause, unless a finding says that it
explains the other. The order of the modules here must be that of LAYERS in shared/findings.py.

All sources are read concurrently.
"""

from typing import Any

from nodeagent.diagnose import common_facts, prerequisite_checks
from nodeagent.diagnose.agent import checks as agent_checks
from nodeagent.diagnose.agent import steps_facts
from nodeagent.diagnose.baseline import facts as baseline_facts
from nodeagent.diagnose.collect import FactSource
from nodeagent.diagnose.consul import check_order as consul_checks
from nodeagent.diagnose.engine import check_order as engine_checks
from nodeagent.diagnose.engine import damaged_image_layers
from nodeagent.diagnose.host import boltdb_checks, boltdb_facts, packages_checks, packages_facts
from nodeagent.diagnose.host import checks as host_checks
from nodeagent.diagnose.host import facts as host_facts
from nodeagent.diagnose.limits import checks as limits_checks
from nodeagent.diagnose.limits import facts as limits_facts
from nodeagent.diagnose.network import checks as network_checks
from nodeagent.diagnose.network import facts as network_facts
from nodeagent.diagnose.network import names_checks, names_facts
from nodeagent.diagnose.services import facts as services_facts
from nodeagent.diagnose.services.connections import checks as connections_checks
from nodeagent.diagnose.services.connections import facts as connections_facts
from nodeagent.diagnose.swarm import (
    backups_checks,
    disruption_checks,
    disruption_facts,
    dns_checks,
    overlay_ping,
)
from nodeagent.diagnose.swarm import checks as swarm_checks
from nodeagent.diagnose.swarm import dns_facts as swarm_dns_facts
from nodeagent.diagnose.swarm import facts as swarm_facts
from nodeagent.diagnose.units import checks as units_checks
from nodeagent.diagnose.units import cloudinit_checks
from nodeagent.diagnose.units import facts as units_facts
from nodeagent.diagnose.use import (
    active_probes,
    container_start_checks,
    listeners_checks,
    listeners_facts,
    remote_ports_facts,
    workloads_facts,
)
from nodeagent.diagnose.use import checks as use_checks
from nodeagent.diagnose.use import container_start_facts as start_facts
from nodeagent.shared.findings import Check

SOURCES: tuple[FactSource[Any], ...] = (
    *start_facts.SOURCES,  # first, because it takes longest
    *common_facts.SOURCES,
    *steps_facts.SOURCES,
    *host_facts.SOURCES,
    *limits_facts.SOURCES,
    *packages_facts.SOURCES,
    *boltdb_facts.SOURCES,
    *network_facts.SOURCES,
    *units_facts.SOURCES,
    *consul_checks.SOURCES,
    *engine_checks.SOURCES,
    *swarm_facts.SOURCES,
    *overlay_ping.SOURCES,
    *swarm_dns_facts.SOURCES,
    *disruption_facts.SOURCES,
    *baseline_facts.SOURCES,
    *active_probes.SOURCES,
    *names_facts.SOURCES,
    *damaged_image_layers.SOURCES,
    *listeners_facts.SOURCES,
    *workloads_facts.SOURCES,
    *remote_ports_facts.SOURCES,
    *services_facts.SOURCES,
    *connections_facts.SOURCES,
)

CHECKS: tuple[Check, ...] = (
    *prerequisite_checks.CHECKS,
    *host_checks.CHECKS,
    *limits_checks.HOST_CHECKS,
    *packages_checks.CHECKS,
    *boltdb_checks.CHECKS,
    *network_checks.CHECKS,
    *cloudinit_checks.CHECKS,
    *units_checks.CHECKS,
    *consul_checks.CHECKS,
    *engine_checks.CHECKS,
    *swarm_checks.CHECKS,
    *dns_checks.CHECKS,
    *disruption_checks.CHECKS,
    *backups_checks.CHECKS,
    *agent_checks.CHECKS,
    *names_checks.CHECKS,
    *container_start_checks.CHECKS,
    *damaged_image_layers.CHECKS,
    *limits_checks.USE_CHECKS,
    *use_checks.CHECKS,
    *listeners_checks.CHECKS,
    *connections_checks.CHECKS,
)
