"""Checks the drop-in and the mutual TLS port that an Engine has in a classic Swarm."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.agent.step_findings import StepFilter, step_findings
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.common_facts import CLOCK
from nodeagent.diagnose.engine.findings import (
    BROKEN_WITHOUT_SWARM,
    RESTART_ENGINE,
    RESUME_AND_APPLY,
)
from nodeagent.diagnose.engine.read_unit import ENGINE_SERVICE
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check


class ClassicPort(TypedDict, total=False):
    """What the step `port` does not see of an Engine in a classic Swarm; nothing in any other."""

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
    """Find a docker.service that does not run as our drop-in says, in a classic Swarm.

    The drop-in gives the Engine its token for Consul and its port, and has it wait for Consul
    before it starts.
    """
    if not facts[CLASSIC_PORT]:
        return
    ours = str(paths.ENGINE_DROP_IN)
    from_step = list(
        step_findings(facts, "port", (paths.ENGINE_DROP_IN, "no-socket-activation"), ("swarm.*",))
    )
    service = facts[ENGINE_SERVICE]
    reload = ("systemctl daemon-reload", *RESTART_ENGINE)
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
    """Find what keeps the managers of a classic Swarm from this Engine's mutual TLS port.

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
            evidence=(f"openssl x509 -noout -dates -in {path}",),
            fix=RESUME_AND_APPLY,
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    step_filter: StepFilter = (paths.ENGINE_TLS, paths.ENGINE_PORT_SOCKET, "engine-port-closed")
    files = f"the port's files: {path}, {paths.ENGINE_PORT_SOCKET}"  # the step may name neither
    for finding in step_findings(facts, "port", step_filter, ("swarm.*",)):
        yield replace(finding, evidence=(*finding.evidence, files))


CHECKS = (
    Check("eng.dropin", "engine", "docker.service has our drop-in (classic)", _check_drop_in),
    post_startup_check(
        "eng.port", "engine", "the Engine's TLS port is open (classic)", _check_tls_port
    ),
)
