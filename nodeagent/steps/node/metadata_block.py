"""The step `guard`: containers cannot reach the metadata service.

Any program that reaches the service can read this node's user-data, with the cluster's keys.
Routing rules keep containers away. `nodeagent-guard.service` sets them at every boot, before any
Engine starts; this step sees to the unit, and restarts it if a rule is gone. The agent is woken as
soon as one goes. docs/decisions/0006 says why it is no firewall, and what is not covered.
"""

from __future__ import annotations

from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import DisableUnit, RestartUnit
from nodeagent.converge.plan import Plan, Step, change, done
from nodeagent.machine.model import Rule, Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node import service_prerequisites

# What the unit sets: the machine's own packets go their way, and those that it would forward for
# containers are refused. Nothing that flushes or reloads a firewall touches routing rules.
# It also sets those for IPv6, which few machines have and nobody watches.
ROUTING_RULES = tuple(
    rule
    for address in paths.METADATA_ADDRESSES
    for rule in (
        Rule(100, frozenset({f"dst {address}", "iif lo"}), "lookup main"),
        Rule(101, frozenset({f"dst {address}"}), "prohibit"),
    )
)


@dataclass(frozen=True)
class GuardState:
    """What `observe` has read of the machine."""

    unit: Unit  # nodeagent-guard.service
    rules: tuple[Rule, ...]  # all routing rules of the machine
    journal: tuple[str, ...] = ()  # the last lines of the unit, if it has failed


def observe(spec: NodeSpec, host: Host) -> GuardState | None:
    """Return None where the spec switches security off: nothing is looked at then."""
    if spec.security == "off":
        return None
    unit, journal = service_prerequisites.look(paths.METADATA_BLOCK_UNIT, host)
    return GuardState(unit, host.network.rules(), journal)


def diff(spec: NodeSpec, state: GuardState | None) -> Plan:
    if spec.security == "off" or state is None:
        return done("security is off: containers can reach the metadata service")
    start = service_prerequisites.runs(paths.METADATA_BLOCK_UNIT, state.unit, state.journal)
    if start is not None:
        return start
    missing_rules = set(ROUTING_RULES) - set(state.rules)
    if missing_rules:
        return change(RestartUnit(paths.METADATA_BLOCK_UNIT, "one of its rules is gone"))
    return done("containers cannot reach the metadata service")


def as_found(spec: NodeSpec, state: GuardState | None) -> Plan:
    """Let the containers of an adopted node reach what they did before: it has no keys there."""
    if state is None:
        return diff(spec, state)
    if state.unit.is_active or state.unit.enabled == "enabled":
        return change(DisableUnit(paths.METADATA_BLOCK_UNIT))
    return done("as found: containers can reach the metadata service")


STEP = Step("guard", requires=("identity",), observe=observe, diff=diff)
