"""Checks that the Engine of a classic Swarm reaches its cluster store in Consul."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.agent.step_findings import step_findings
from nodeagent.diagnose.common_facts import CLOCK
from nodeagent.diagnose.engine.classic_tls_port import CLASSIC_PORT
from nodeagent.diagnose.engine.daemon_json.read_file import (
    daemon_json_options,
    is_agent_restarting_engine,
)
from nodeagent.diagnose.engine.docker_info import running_options
from nodeagent.diagnose.engine.findings import BROKEN_WITHOUT_SWARM, RESTART_ENGINE
from nodeagent.diagnose.engine.journal import engine_log, log_line_time
from nodeagent.diagnose.engine.read_unit import is_engine_running
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check

RECENT_STORE_FAILURE_S = 60.0  # an older failure of the cluster store may be over


def _check_cluster_store(facts: Facts) -> Iterator[Finding]:
    """Find what keeps the Engine of a classic Swarm from its cluster store in Consul.

    Overlay networks are stored there. Without it, the Engine sees only its local networks.
    """
    classic = facts[CLASSIC_PORT]
    store = daemon_json_options(facts).get("cluster-store")
    if not classic or not store:
        return
    unwritten = list(step_findings(facts, "port", (paths.ENGINE_ENVIRONMENT,), ("swarm.*",)))
    yield from unwritten
    if not unwritten and not classic["is_token_in_use"]:
        yield failure(
            cause="the Engine still shows Consul another token than "
            f"{paths.ENGINE_ENVIRONMENT} holds",
            evidence=(f"/proc/PID/environ of dockerd: {CONSUL_TOKEN_VARIABLE} differs",),
            fix=RESTART_ENGINE,
            explains=BROKEN_WITHOUT_SWARM,
        )
    running_store = running_options(facts).get("cluster-store")
    if running_store == "" and not is_agent_restarting_engine(facts):
        yield failure(
            cause=f"the Engine runs without its store, {store}",
            evidence=("GET /info: no ClusterStore",),
            fix=RESTART_ENGINE,
            explains=BROKEN_WITHOUT_SWARM,
        )
    yield from _check_recent_store_failure(facts)


def _check_recent_store_failure(facts: Facts) -> Iterator[Finding]:
    """Find a failure of the cluster store in the last minute of a running Engine's log."""
    now = facts[CLOCK]["now"]
    if not is_engine_running(facts):
        return
    for line in engine_log(facts)["lines"]:
        match = re.search(r"in discovery failed: (.*)", line)
        if match is None:
            continue
        age_s = now - log_line_time(line)
        if age_s < RECENT_STORE_FAILURE_S:
            reason = shorten(match[1].strip('"'), 60)
            yield failure(
                cause=f"the Engine does not reach its store: {reason}",
                evidence=(shorten(line, 150),),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )
            return


CHECKS = (
    post_startup_check(
        "eng.clusterstore",
        "engine",
        "the Engine uses its store in Consul (classic)",
        _check_cluster_store,
    ),
)
