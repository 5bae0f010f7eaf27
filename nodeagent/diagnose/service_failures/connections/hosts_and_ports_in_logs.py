"""Finds hosts, ports and repeated trouble in log lines. This module is pure."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from nodeagent.core.redaction import is_secret_name
from nodeagent.diagnose.service_failures.log_patterns import LogTrouble, trouble_in_log
from nodeagent.machine.docker.stored_containers import parse_record
from nodeagent.machine.docker.timestamps import parse_timestamp

MAX_LINE_LENGTH = 1000
MIN_REPEATS = 3
MIN_DURATION_S = 5.0
MIN_SILENCE_S = 10.0  # after which repeated trouble may have ended
DEFAULT_PORTS = {
    **{"http": 80, "https": 443, "ws": 80, "wss": 443, "redis": 6379, "amqp": 5672},
    **{"postgres": 5432, "postgresql": 5432, "mysql": 3306, "mongodb": 27017, "nats": 4222},
}
# With `timestamps` and `details`: moby api/server/httputils/write_log_stream.go
_API_LINE = re.compile(r"(\d{4}-\d\d-\d\dT[\d:.]+Z) (?:\S*swarm\.task\.id=(\w+)\S* )?(.*)")
_FAILED = re.compile(
    r"(?i)connection refused|ECONNREFUSED|timed? ?out\b|ETIMEDOUT|no route to host|unreach"
    r"|bad gateway|\b(?:status|code|HTTP|error|returned|got)\W{1,3}50[234]\b|\b50[234] [a-z]"
    r"|upstream.*(?:fail|error)|no live upstream|(?:request|connect|fetch|dial|scrape).*fail"
    r"|(?:fail\w*|unable|cannot|can't|could not|couldn't|error) (?:to )?(?:connect|reach|fetch)"
)
_ACCESS_STATUS = re.compile(r'HTTP/[\d.]+\\?" (\d{3}) ')
# What a web server's client has sent, a connection's own end, and the DNS server's address.
_NOT_A_PEER = re.compile(
    r"""(?i)\b(?:client|server|request|host|referr?er): (?:"[^"]*"|\S+,)|\[client [^\]]*\]"""
    r"""|"(?:referr?er|origin|remote_?addr|client_?addr|request_?host)": ?"[^"]*"|[\d.]+:\d+->"""
    r"| on [\d.]+:53\b|127\.0\.0\.11:53|(?<=://)[^/\s]+@"
)
_HOST = r"(?:\d{1,3}(?:\.\d{1,3}){3}|[A-Za-z][\w.-]{0,100})"
_PATTERN = r"[\w.-]*[{[*%$]"  # stands for other names, as minio{1...4} and db{{.Task.Slot}} do
_URL = re.compile(
    rf"\b([a-z][a-z0-9]{{1,15}})(?:\+\w+)?://(?:[^/\s]*@)?(?!{_PATTERN})({_HOST})(?::(\d{{1,5}}))?"
)
_HOST_AND_PORT = (
    re.compile(rf"(?<![\w./@-])({_HOST})(?:/[\d.]+)?:(\d{{2,5}})\b(?![:.]\d)"),
    re.compile(rf"""(?<![\w./-])({_HOST})['"]?(?: \([^)]*\))?,? (?:on )?port[ =](\d{{2,5}})\b"""),
)
_ADDRESS = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w.:])")
_NOT_RESOLVED_NAME = re.compile(rf"({_HOST}) could not be resolved")


class Line(NamedTuple):
    at: float  # in s since 1970
    text: str
    task_id: str = ""


class Endpoint(NamedTuple):
    """What a container may have tried to reach."""

    host: str
    port: int = 0
    is_surely_host: bool = False  # otherwise it may be any word before a colon and a number

    @property
    def is_address(self) -> bool:
        return re.fullmatch(r"[\d.]+", self.host) is not None


def parse_lines(text: str, since: float) -> list[Line]:
    """Return the lines after `since` of a json-file log or of the Engine's API, oldest first."""
    lines = []
    for raw in text.split("\n"):
        record = parse_record(raw)
        if record:
            lines.append(Line(record.at, record.text.strip()[:MAX_LINE_LENGTH]))
        elif match := _API_LINE.search(raw):
            time, task_id, message = match.groups("")
            with contextlib.suppress(ValueError):
                at = parse_timestamp(time)
                lines.append(Line(at, message.strip()[:MAX_LINE_LENGTH], task_id))
    return sorted((line for line in lines if line.at > since), key=lambda line: line.at)


def failed_endpoints(text: str) -> list[Endpoint] | None:
    """Return what a line of a failed connection names; None if it is no such line."""
    access = _ACCESS_STATUS.search(text)
    if access:  # all its words are the client's
        return [] if access[1] in ("502", "503", "504") else None
    text = re.sub(r"\[?::1\]?(?=:\d)", "localhost", _NOT_A_PEER.sub("", text))
    trouble = trouble_in_log([text])
    unresolved = "".join(_NOT_RESOLVED_NAME.findall(text)[:1])
    if trouble and trouble.kind == "log-name-unresolved":
        unresolved = unresolved or trouble.subject
    elif not _FAILED.search(text):
        return None
    endpoints = _endpoints_in(text)
    named = [each._replace(is_surely_host=True) for each in endpoints if each.host == unresolved]
    if unresolved:
        return named or [Endpoint(unresolved, 0, True)]
    if not endpoints and trouble and trouble.kind.startswith("log-connection") and trouble.subject:
        return [Endpoint(trouble.subject)]
    return endpoints or [Endpoint(address) for address in _ADDRESS.findall(text)]


def _endpoints_in(text: str) -> list[Endpoint]:
    endpoints = [
        Endpoint(host.rstrip("."), int(port or DEFAULT_PORTS.get(scheme, 0)), True)
        for scheme, host, port in _URL.findall(text)
    ]
    for pattern in _HOST_AND_PORT:
        endpoints += [Endpoint(host, int(port)) for host, port in pattern.findall(text)]
    return [each for each in endpoints if each.port < 65536]


def endpoints_in_environment(variables: Iterable[str]) -> list[Endpoint]:
    """Return the hosts and ports in `NAME=VALUE`s: in URLs, and in pairs of *HOST and *PORT."""
    pairs = [variable.partition("=")[::2] for variable in variables]
    values = dict(pairs)
    endpoints = []
    for name, value in pairs:
        if is_secret_name(name) or re.search(
            r"(?i)no_proxy|listen|bind|public|origin|advertis|vhost", name
        ):
            continue
        prefix = re.fullmatch(r"(.+?)(?:HOST|HOSTNAME|SERVER|ADDR)", name)
        if prefix and re.fullmatch(_HOST, value):
            port = values.get(f"{prefix[1]}PORT", "")
            endpoints.append(
                Endpoint(value, int(port) if re.fullmatch(r"[1-5]?\d{1,4}", port) else 0)
            )
        else:
            endpoints += _endpoints_in(_NOT_A_PEER.sub("", value[:MAX_LINE_LENGTH]))
    return endpoints


def is_about_request(text: str) -> bool:
    """Whether a web server has logged the line for a request, which may be anybody's mistake."""
    return bool(re.search(r"HTTP/\d|\bclient:? \[?[\d:a-f]+[.:]|\b(GET|POST|HEAD|PUT) /", text))


def is_ongoing(lines: Sequence[Line], now: float) -> bool:
    """Whether these lines have come for a while, and the next one is not overdue."""
    if len(lines) < MIN_REPEATS:
        return False
    duration_s = lines[-1].at - lines[0].at
    silence_s = max(MIN_SILENCE_S, 2 * duration_s / (len(lines) - 1))
    return duration_s > MIN_DURATION_S and now - lines[-1].at < silence_s


def repeated_trouble(lines: Sequence[Line], now: float) -> tuple[LogTrouble, bool] | None:
    """Return the most frequent trouble, and whether it fills the log and still goes on."""
    found = []
    for line in lines:
        trouble = None if is_about_request(line.text) else trouble_in_log([line.text])
        if trouble:
            found.append((line, trouble))
    if not found:
        return None
    kind = Counter(trouble.kind for _, trouble in found).most_common(1)[0][0]
    same = [(line, trouble) for line, trouble in found if trouble.kind == kind]
    persists = 2 * len(same) > len(lines) and is_ongoing([line for line, _ in same], now)
    return same[-1][1], persists
