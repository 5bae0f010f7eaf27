"""Says whether Consul has only just started or begun an election, so that a fault may yet pass."""

from __future__ import annotations

from nodeagent.diagnose.consul.read_api import consul_agent
from nodeagent.diagnose.consul.read_container_or_unit import CONSUL_STATUS
from nodeagent.diagnose.consul.recent_log_messages import recent_log_messages
from nodeagent.shared.findings import Facts

ELECTION_S = 15.0  # the longest that an election takes, even on a busy machine


def was_just_restarted(facts: Facts) -> bool:
    """Whether Consul's unit has only just been started, or is being stopped."""
    return consul_agent(facts).get("unit_age_s", ELECTION_S) < ELECTION_S


def is_electing(facts: Facts) -> bool:
    """Whether an election has only begun: Consul was just started, or just missed its leader."""
    status = facts.known(CONSUL_STATUS) or {}
    if status.get("age_s", ELECTION_S) < ELECTION_S or was_just_restarted(facts):
        return True
    return bool(recent_log_messages(facts, "(?i)heartbeat timeout reached", ELECTION_S))
