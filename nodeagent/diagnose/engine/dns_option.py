"""Checks that the DNS servers answer which the option `dns` of daemon.json gives to containers."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from nodeagent.agent.steps.dns import ADDRESS
from nodeagent.core import paths
from nodeagent.diagnose.collect import Context, FactSource, retry_on_timeout
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_options
from nodeagent.diagnose.engine.docker_info import running_info
from nodeagent.diagnose.engine.findings import RESTART_ENGINE, Commands
from nodeagent.diagnose.engine.journal import engine_log
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check
from nodeagent.spec import daemon_json

DNS_TIMEOUT_S = 0.35
MAX_DNS_SERVERS = 2  # each may be queried twice


def _probe_dns_servers(context: Context) -> dict[str, str]:
    """Return what each DNS server that daemon.json names answers.

    A `loopback` server is not queried: in a container, that address is not this machine.
    """
    servers = daemon_options(context).get("dns")
    if not isinstance(servers, list):
        return {}
    answers = {}
    for server in servers[:MAX_DNS_SERVERS]:
        try:
            is_loopback = ipaddress.ip_address(server).is_loopback
        except ValueError:
            continue
        if is_loopback:
            answers[server] = "loopback"
            continue
        query = (server, 53, "localhost.", "A", DNS_TIMEOUT_S)
        answers[server] = retry_on_timeout(context.probes.query_dns, *query)
    return answers


DNS_ANSWERS = FactSource("engine.dns", _probe_dns_servers)


def _check_dns(facts: Facts) -> Iterator[Finding]:
    """Find DNS servers of containers that do not answer.

    Any answer is fine. 127.0.0.1 never is right: in a container, that is the container itself.
    """
    answers = facts[DNS_ANSWERS]
    running = running_info(facts).get("version", "")
    was_reloaded = engine_log(facts)["reloaded_s"] > 0  # since its start
    if answers and was_reloaded and daemon_json.loses_dns_in_reload(running):
        yield failure(
            cause=f"the Engine was reloaded, and {running} then ignores `dns` for new containers",
            evidence=("docker.service: Got signal to reload configuration",),
            fix=RESTART_ENGINE,
        )
    no_answers = ("loopback", "timeout", "refused", "unreachable")
    silent = {server: answer for server, answer in answers.items() if answer in no_answers}
    for server, answer in silent.items():
        reason = f"which does not answer ({answer})"
        fix: Commands = (f"sudoedit {paths.DAEMON_JSON}  # dns",)  # eng.cfg.drift follows
        if answer == "loopback":
            reason = "which in a container is the container itself"
        elif server == ADDRESS:
            fix = ("systemctl restart systemd-resolved.service",)
        yield Finding(
            cause=f"containers use the DNS server {server}, {reason}",
            evidence=(f"{paths.DAEMON_JSON}: dns", f"localhost. of {server}: {answer}"),
            fix=fix,
            severity="fail" if len(silent) == len(answers) else "warn",
        )


CHECKS = (
    post_startup_check("eng.dns", "engine", "the DNS servers of containers answer", _check_dns),
)
