"""Checks what connects an Engine to a classic Swarm: its drop-in, TLS port and cluster store."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import DAY_S
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import CLOCK, Context, FactSource
from nodeagent.diagnose.engine.facts import (
    BROKEN_WITHOUT_SWARM,
    ENGINE_SERVICE,
    RESTART_ENGINE,
    RESUME_AND_APPLY,
    daemon_json_options,
    engine_log,
    is_agent_restarting_engine,
    is_engine_running,
    log_line_time,
    running_options,
)
from nodeagent.diagnose.steps import StepFilter, step_findings
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check
from nodeagent.shared.fixes import safe

RECENT_STORE_FAILURE_S = 60.0  # an older failure of the cluster store may be over


class ClassicPort(TypedDict, total=False):
    """What the step `port` cannot see of a classic Swarm's Engine; empty in a native Swarm."""

    is_token_in_use: bool  # the running Engine uses the Consul token that is on the disk
    certificate: JsonObject  # as `Probes.certificates` describes it; {} if it cannot be read


def _classic_port(context: Context) -> ClassicPort:
    if context.mode != "classic":
        return {}
    token = _find_token(context.read_text(paths.ENGINE_ENVIRONMENT).splitlines())
    pid = context.unit(paths.ENGINE_UNIT).get("MainPID", "0")
    variables = context.probes.read(f"/proc/{pid}/environ")
    is_token_in_use = variables is None or _find_token(variables.split("\0")) == token
    certificate = next(iter(context.certificates(paths.ENGINE_CERTIFICATE)), {})
    return {"is_token_in_use": is_token_in_use, "certificate": certificate}


def _find_token(assignments: Iterable[str]) -> str:
    """Return the Consul token among `NAME=VALUE` assignments; "" if there is none."""
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        if name == CONSUL_TOKEN_VARIABLE:
            return value
    return ""


CLASSIC_PORT = FactSource("engine.port", _classic_port)


def _check_drop_in(facts: Facts) -> Iterator[Finding]:
    """Find, in a classic Swarm, that nodeagent's drop-in for docker.service is not in effect.

    The drop-in gives the Engine its Consul token and its port, and makes it wait for Consul before
    it starts.
    """
    if not facts[CLASSIC_PORT]:
        return
    ours = str(paths.ENGINE_DROP_IN)
    from_step = list(
        step_findings(facts, "port", (paths.ENGINE_DROP_IN, "no-socket-activation"), ("swarm.*",))
    )
    service = facts[ENGINE_SERVICE]
    reload = (safe("systemctl daemon-reload"), *RESTART_ENGINE)
    if from_step:
        yield from from_step
    elif ours not in service["drop_ins"]:
        yield failure(
            cause=f"systemd has not read {ours}",
            evidence=("systemctl show -p DropInPaths",),
            fix=reload,
            explains=BROKEN_WITHOUT_SWARM,
        )
    elif str(paths.ENGINE_ENVIRONMENT) not in service["environment_files"]:
        others = [drop_in for drop_in in service["drop_ins"] if drop_in != ours]
        culprit = f" ({others[-1]} comes after it)" if others else ""
        yield failure(
            cause=f"docker.service has lost its EnvironmentFile of {ours}{culprit}",
            fix=reload,
            explains=BROKEN_WITHOUT_SWARM,
        )


def _check_tls_port(facts: Facts) -> Iterator[Finding]:
    """Find why the managers of a classic Swarm cannot reach this Engine's mutual TLS port.

    Without the port, the Swarm cannot use this node, although its Engine runs.
    """
    classic = facts[CLASSIC_PORT]
    if not classic:
        return
    path = paths.ENGINE_CERTIFICATE
    now = facts[CLOCK]["now"]
    days_over = (now - classic["certificate"].get("not_after", now)) / DAY_S
    if days_over > 0:  # a worker's step keeps using it until a server signs a new one
        cause = f"the Engine's certificate expired {days_over:.1f} days ago ({path})"
        yield failure(
            cause=cause,
            evidence=(shell_command("openssl", "x509", "-noout", "-dates", "-in", path),),
            fix=RESUME_AND_APPLY,
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    step_filter: StepFilter = (paths.ENGINE_TLS, paths.ENGINE_PORT_SOCKET, "engine-port-closed")
    files = f"the port's files: {path}, {paths.ENGINE_PORT_SOCKET}"  # the step may name neither
    for finding in step_findings(facts, "port", step_filter, ("swarm.*",)):
        yield replace(finding, evidence=(*finding.evidence, files))


def _check_cluster_store(facts: Facts) -> Iterator[Finding]:
    """Find why the Engine of a classic Swarm cannot reach its cluster store in Consul.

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
            cause="the Engine still uses another token for Consul than "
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


PORT_CHECKS = (
    Check("eng.dropin", "engine", "docker.service has our drop-in (classic)", _check_drop_in),
    post_startup_check(
        "eng.port", "engine", "the Engine's TLS port is open (classic)", _check_tls_port
    ),
)


STORE_CHECKS = (
    post_startup_check(
        "eng.clusterstore",
        "engine",
        "the Engine uses its store in Consul (classic)",
        _check_cluster_store,
    ),
)
