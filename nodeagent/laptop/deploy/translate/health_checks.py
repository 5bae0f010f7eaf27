"""Translates `healthcheck`, and lets a check reach its own service by name.

A Swarm adds a task to DNS only after its check has passed, so `pg_isready -h db` would never pass
in the service `db`. Such a name is therefore added to the container's /etc/hosts.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from nodeagent.laptop.deploy.translate import scheduling
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.machine.model import JsonObject

#: A client that connects to it reaches its own container. Unlike with 127.0.0.1, a server that
#: listens on its service's name can still be reached by other containers.
OWN_ADDRESS = "0.0.0.0"
_DURATIONS = {"interval": "Interval", "timeout": "Timeout"}
_DURATIONS |= {"start_period": "StartPeriod", "start_interval": "StartInterval"}
_MIN_DURATION_NS = 10**6
#: Where a word of a command is a host. Elsewhere, the service's name is usually a program, a user
#: or a database, as in `pg_isready -U postgres`.
_HOST_POSITIONS = (
    r"(://|@|/dev/(tcp|udp)/|\s-h ?)NAME",
    r"(host(name)?|server|addr(ess)?|\s-[HS])[ =:]+(tcp:)?NAME",
    r"(?<![\w./-])NAME(:\d|, ?\d)",
    r"(^|[\s/;&|(])(curl|wget|nc|ncat|netcat|telnet|ping(?= -)|nslookup|getent|cqlsh|mongosh?)"
    r"( [^;&|]*)?(?<! -u)(?<! -p)(?<! --username) NAME",
    r"(^|[;&|] ?)ping NAME",
)
#: Clients that take their host from a variable.
_HOST_VARIABLES = {"PGHOST": "pg_isready|psql", "MYSQL_HOST": "mysql|mariadb"}


def healthcheck(check: Entry) -> JsonObject | None:
    if not check.is_set:
        return None
    if check["disable"]:
        return {"Test": ["NONE"]}
    test = check["test"].value
    if test and test[0] not in ("CMD", "CMD-SHELL", "NONE"):
        hint = "write CMD as its first item"
        check["test"].refuse("healthcheck.test must begin with CMD, CMD-SHELL or NONE", hint)
    spec = fields(Test=test, Retries=check["retries"].number(most=2**31 - 1) or None)
    for key, name in _DURATIONS.items():
        if duration := check[key].nanoseconds():
            spec[name] = duration
            if duration < _MIN_DURATION_NS:
                check[key].refuse(f"{check[key].label} must be at least 1ms")
    return spec


def own_hosts(service: Entry, names: Collection[str]) -> list[str]:
    """Return an entry of `Hosts` for each of a service's names that its check connects to."""
    command = _expanded_command(service)
    resolved = {each.value.partition("=")[0] for each in service["extra_hosts"]}
    hostname = service["hostname"].value or ""
    resolved |= {hostname, hostname.partition(".")[0]}
    used = [name for name in sorted({*names} - resolved) if _is_host_in(command, name)]
    if used and scheduling.has_several_tasks(service):
        # The entry would hide the other replicas from the program too.
        message = f"its health check connects to {used[0]}, which resolves only once it has passed"
        service["healthcheck"]["test"].refuse(message, f"replace {used[0]} with 127.0.0.1")
    return [f"{OWN_ADDRESS} {name}" for name in used]


def _expanded_command(service: Entry) -> str:
    """Return the check as one line without quotes, and with the service's variables filled in."""
    check, variables = service["healthcheck"], service["environment"].value or {}
    if check["disable"] or not check["test"]:
        return ""
    command = re.sub(
        r"\$\{(\w+)(?::?-([^{}]*))?\}|\$(\w+)",
        lambda found: variables.get(found[1] or found[3]) or found[2] or "",
        " ".join(check["test"].value[1:]),
    )
    for name, clients in _HOST_VARIABLES.items():
        has_host = re.search(r"\s(-h|--host)", command)
        if variables.get(name) and re.search(clients, command) and not has_host:
            command += f" -h {variables[name]}"
    return " ".join(re.sub(r"""["'\\]""", "", command).split())


def _is_host_in(command: str, name: str) -> bool:
    if name.lower() not in command.lower():
        return False
    word = rf"(?i:{re.escape(name)})(?![\w.-]|:[^\s/@]*@)"  # not the user in a URL
    return any(re.search(each.replace("NAME", word), command) for each in _HOST_POSITIONS)
