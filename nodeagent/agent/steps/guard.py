"""The step `guard`: blocks containers from reaching the provider's metadata service.

Any program that reaches the service can read this node's user-data, with the cluster's keys.
Routing rules keep containers away. `nodeagent-guard.service` sets them at every boot, before any
Engine starts. This step enables and starts that unit, and restarts it if a rule is gone; the agent
is woken as soon as one is removed. docs/decisions.md#the-metadata-block explains why this is not
done with a firewall, and what is not covered.
"""

from __future__ import annotations

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import DisableUnit, RestartUnit
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.port_numbers import METADATA_ADDRESSES
from nodeagent.machine.model import Rule, Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

# The rules that the unit sets: the machine's own packets are routed as usual, and those that it
# would forward for containers are rejected. Flushing or reloading a firewall does not touch routing
# rules. The unit also sets rules for IPv6, which few machines have; those are not watched.
ROUTING_RULES = tuple(
    rule
    for address in METADATA_ADDRESSES
    for rule in (
        Rule(100, frozenset({f"dst {address}", "iif lo"}), "lookup main"),
        Rule(101, frozenset({f"dst {address}"}), "prohibit"),
    )
)


@frozen_dataclass
class MetadataBlockState:
    """The unit and the routing rules, as `observe` has read them."""

    unit: Unit  # nodeagent-guard.service
    rules: tuple[Rule, ...]  # all routing rules of the machine
    journal: tuple[str, ...] = ()  # the last lines of the unit, if it has failed


def observe(spec: NodeSpec, host: Host) -> MetadataBlockState | None:
    """Return None, and observe nothing, if the spec turns security off."""
    if spec.security == "off":
        return None
    unit, journal = units.observe_unit(paths.METADATA_BLOCK_UNIT, host)
    return MetadataBlockState(unit, host.network.rules(), journal)


def diff(spec: NodeSpec, state: MetadataBlockState | None) -> Plan:
    if spec.security == "off" or state is None:
        return done("security is off: containers can reach the metadata service")
    start = units.ensure_running(paths.METADATA_BLOCK_UNIT, state.unit, state.journal)
    if start is not None:
        return start
    missing_rules = set(ROUTING_RULES) - set(state.rules)
    if missing_rules:
        return change(RestartUnit(paths.METADATA_BLOCK_UNIT, "one of its rules is gone"))
    return done("containers cannot reach the metadata service")


def diff_as_found(spec: NodeSpec, state: MetadataBlockState | None) -> Plan:
    """Let an adopted node's containers reach the metadata service: its user-data has no keys."""
    if state is None:
        return diff(spec, state)
    if state.unit.is_active or state.unit.enabled == "enabled":
        return change(DisableUnit(paths.METADATA_BLOCK_UNIT))
    return done("as found: containers can reach the metadata service")


STEP = Step("guard", requires=("identity",), observe=observe, diff=diff)
