"""Checks that a program listens at the address to which a log driver sends containers' logs."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.baseline.baseline import (
    MAX_PROBES,
    ProbeResults,
    connection_errors,
    failed_probes,
)
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.data_root import container_title, running_containers
from nodeagent.diagnose.engine.facts import daemon_options
from nodeagent.machine.docker import stored_containers
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning


def _probe_log_listeners(context: Context) -> ProbeResults:
    """Connect to the log drivers' servers, regardless of the baseline: containers need them."""
    endpoints = {}
    for container in running_containers(context):
        driver, *addresses = container["logs"]
        for host, port in re.findall(r"^(.+):(\d+)$", "".join(addresses)):
            name = f"{driver} at {host}:{port}, where {container_title(container)} logs"
            endpoints[name] = (host, int(port))
    errors = connection_errors(context, endpoints, list(endpoints)[:MAX_PROBES])
    return {"worked": [], "failed": {name: error for name, error in errors.items() if error}}


LOG_LISTENERS = FactSource("try.logs", _probe_log_listeners, is_slow=True)


def _default_log_error(context: Context) -> str:
    """Return why the default log driver cannot connect, so that no container starts; or ""."""
    options = daemon_options(context)
    given = options.get("log-opts")
    target = stored_containers.log_target(
        str(options.get("log-driver")), given if isinstance(given, dict) else {}
    )
    for host, port in re.findall(r"^(.+):(\d+)$", "".join(target[1:])):
        answer = context.probes.connect(host, int(port), 1.2)
        if answer != "connected":
            return f"log driver {target[0]}, connect to {host}:{port}: {answer}"
    return ""


DEFAULT_LOG_ERROR = FactSource("meant.logs", _default_log_error, is_slow=True)


def _check_logs(facts: Facts) -> Iterator[Finding]:
    """Report log drivers whose endpoint does not answer, so that containers do not start."""
    default_driver_error = facts.if_collected(DEFAULT_LOG_ERROR, "")
    if default_driver_error:
        yield failure(
            cause=f"no new container starts, because nobody takes its log: {default_driver_error}",
            evidence=(f"{paths.DAEMON_JSON}: log-driver",),
            explains=("use.start", "use.containers", "use.tasks", "eng.cfg.agent", "eng.cfg.drift"),
        )
    for name, error in failed_probes(facts, LOG_LISTENERS).items():
        yield warning(
            cause=f"no answer from {name}: it would not start again",
            evidence=(
                error,
                "once the driver's buffer is full, the program blocks on its output",
                "start that server, or give the container another log driver",
            ),
            service="".join(re.findall(r", where service (\S+) logs$", name)),
        )


CHECKS = (post_startup_check("use.logs", "use", "the servers of log drivers answer", _check_logs),)
