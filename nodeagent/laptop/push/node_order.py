"""Decides in which order a push changes the nodes, and whether it changes them in parallel."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.laptop.push.plan import NodePlan

# Only the agent reads these sections of a spec. No daemon, firewall rule or label depends on them.
_AGENT_SECTIONS = ("backups", "balance", "diagnose", "disk", "reaper", "updates")


def can_run_in_parallel(plans: Sequence[NodePlan]) -> bool:
    """Whether there are nodes to change, and those after the first need not take turns."""
    changing = [plan for plan in plans if plan.has_work]
    return bool(changing) and all(_concerns_only_agent(plan) for plan in changing)


def in_order(plans: Sequence[NodePlan]) -> list[NodePlan]:
    """Return the plans in the order in which they are carried out.

    An interrupted node comes first, then those that are not ready, as they have least to lose. New
    servers come before all nodes count on them, and former ones after none does. Otherwise a bad
    setting should meet a worker first; but Consul has to be upgraded on the servers first. If
    all other nodes follow at once, the first one is a server, as workers ignore some settings.

    The Swarm's leader is the last server whose Engine restarts. It does not hand over its
    leadership, so the Swarm has none until an election 10 to 20 s later. A server that restarted
    after it could have won that election, and cause another.
    """
    changes_consul = any(
        change.key[0] == "consul" for plan in plans for change in plan.merge.changes
    )
    are_servers_first = changes_consul or can_run_in_parallel(plans)

    def rank(plan: NodePlan) -> tuple[bool, ...]:
        is_demoted = plan.old.is_server and not plan.new.is_server
        return (
            not plan.state.is_push_unfinished,
            is_demoted,
            plan.state.status.state == "ready",
            not plan.is_promotion,
            plan.new.is_server != are_servers_first,
            plan.state.is_swarm_leader and plan.restarts_engine,
        )

    return sorted(plans, key=rank)


def _concerns_only_agent(plan: NodePlan) -> bool:
    """Whether the node is ready, and gets nothing but settings of the agent's own work."""
    state = plan.state
    if state.status.state != "ready" or state.is_drained_by_push or plan.disruptions:
        return False
    changed_sections = {change.key[0] for change in plan.merge.changes}
    return state.spec == plan.old_text and changed_sections.issubset(_AGENT_SECTIONS)
