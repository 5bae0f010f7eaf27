"""Recognises errors in a program's log lines, and the hosts and ports that they refer to.

The results are sent to every node, so they contain at most a path, a host or a port from a line.
The patterns are the messages of the C library's strerror and gai_strerror, of runc's
standard_init_linux.go, and of the common shells, language runtimes and database clients.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from string import Template
from typing import NamedTuple

from nodeagent.core import error_texts
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import REDACTED, is_secret_name, redact
from nodeagent.machine.docker.stored_containers import parse_record
from nodeagent.machine.docker.timestamps import parse_timestamp

MAX_LINES = 30
MAX_LINE_LENGTH = 500

# Each of these finds the subject of a line as its first group. The typographic quotes are meant:
# GNU's programs put them around a name in a UTF-8 locale.
_PATH = (r"""(?:^|unix://|[\s'"`‘(\[])(/[\w.@+-][\w./@+-]{0,150})""",)  # noqa: RUF001
_NAME = r"([A-Za-z][\w.-]{0,100})"
_HOST = (
    rf"(?:lookup|ENOTFOUND|EAI_AGAIN|UnknownHostException:|resolve host:?|getaddrinfo for) {_NAME}",
    rf"""(?:bad address|host name|server host|in upstream|resolve|host=) ?['"]{_NAME}""",
    rf"connecting to {_NAME}:\d",
)
_ADDRESS = (
    r"((?:\d{1,3}\.){3}\d{1,3}:\d{1,5}|\[?::1\]?:\d{1,5}|localhost:\d{1,5})\b",
    r"\b((?:\d{1,3}\.){3}\d{1,3}|localhost)\b",
    rf"""(?:connect(?:ing)? to|server on|server at) ['"]?(?!remote|server|host){_NAME}""",
)
_PORT = (r"(?:[\d\]:]:|\s:|[Pp]ort |', )(\d{2,5})\b(?![:.]\d)",)
_COMMAND = (r"([\w./+-]{1,100}): (?:command )?not found", r"exec ([\w./+-]{1,100}) failed")
_TIME = re.compile(r"(?<![\w.:])(?:\d{4}-\d\d-\d\dT)?\d\d:\d\d:\d\d\b")


@frozen_dataclass
class LogPattern:
    """A kind of trouble, and how a line shows it."""

    kind: str
    pattern: str
    text: str  # follows "its log shows that"; it may have `$subject`
    subject_patterns: Sequence[str] = ()
    default_subject: str = ""
    advice: str = ""


class LogTrouble(NamedTuple):
    """The trouble that a log shows."""

    kind: str
    text: str
    subject: str  # a path, a host or a port; "" if the line names none
    advice: str


_LOCALHOST_ADVICE = "in a container, localhost is that container itself"
_PATTERNS = (
    LogPattern(
        "program-crlf",
        # The typographic quote is that of GNU env.
        r"(\\r|\r|\^M)['’]?: (No such file|(command )?not found|bad interpreter)",  # noqa: RUF001
        "a script has Windows line ends (CRLF)",
        advice="convert it to LF, and build the image or make the config again",
    ),
    LogPattern(
        "program-wrong-format",
        r"(?i)exec format error|cannot execute binary file",
        "$subject is built for another architecture, or is a script without a #! line",
        _PATH,
        "the program",
    ),
    LogPattern(
        "program-interpreter-missing",
        r"\bexec (/\S+|user process caused):? \"?no such file or directory|bad interpreter"
        r"|env: .*No such file|required file not found",
        "the interpreter of $subject is missing, or the script has Windows line ends (CRLF)",
        (r"exec (/[\w./+-]{1,150})",),
        "the program",
        "the image needs what the script's #! line names, or the C library that a binary was built "
        "for; with CRLF, that line names no file",
    ),
    LogPattern(
        "program-library-missing",
        r"[Ee]rror (while )?loading shared librar|GLIBC_[\d.]+' not found|ModuleNotFoundError"
        r"|Cannot find module|ClassNotFoundException|Could not find or load main class",
        "a library or module that it needs is missing in the container",
        advice="add it to the image; a mount hides what the image has at its target",
    ),
    LogPattern(
        "program-processor-too-old",
        r"CPU does not support|requires a CPU with|Illegal instruction",
        "it needs instructions that the node's processor lacks",
        advice="use an image for older processors, or give the virtual machine its host's CPU type",
    ),
    LogPattern(
        "program-not-found",
        r"sh: .*: (command )?not found|: line \d+: .*: (command )?not found|tini.* failed: No such",
        "the program $subject does not exist in the container",
        _COMMAND,
        "that it calls",
    ),
    LogPattern(
        "log-name-unresolved",
        r"no such host|bad address|ENOTFOUND|EAI_AGAIN|UnknownHost|Name or service not known"
        r"|failure in name resolution|[Nn]ame does not resolve|not (be )?resolve|host not found"
        r"|could not translate host name|Unknown (MySQL )?server host|server misbehaving",
        "$subject does not resolve",
        _HOST,
        "a host name",
        "a service's name resolves only in a network that both services share, and only while one "
        "of its tasks runs and is healthy; the Swarm ignores depends_on",
    ),
    LogPattern(
        "log-address-in-use",
        r"(?i)address (already )?in use|EADDRINUSE",
        "the port that it wants, $subject, is already in use",
        _PORT,
        "which it does not name",
    ),
    LogPattern(
        "log-address-not-local",
        f"(?i){error_texts.ADDRESS_NOT_AVAILABLE}",
        "it wants to use $subject, which the container does not have",
        _ADDRESS,
        "an address",
        "a container has neither the node's address nor the service's: listen on 0.0.0.0",
    ),
    LogPattern(
        "log-docker-socket",
        r"not a swarm manager|Cannot connect to the Docker daemon|client version \S+ is too old",
        "it cannot use the Docker API of this node",
        advice="it needs a mount of /var/run/docker.sock, a client that is new enough for the "
        "Engine, and for the Swarm's objects the constraint node.role==manager",
    ),
    LogPattern(
        "log-connection-refused",
        r"(?i)connection refused|ECONNREFUSED",
        "its connection to $subject is refused",
        _ADDRESS,
        "another program",
    ),
    LogPattern(
        "log-connection-timeout",
        r"(?i)connect(ion)? timed? ?out|i/o timeout|ETIMEDOUT|no route to host|E(HOST|NET)UNREACH"
        r"|network is unreachable",
        "it does not reach $subject",
        _ADDRESS,
        "another host",
    ),
    LogPattern(
        "log-login-refused",
        r"(?i)authentication failed|access denied for user|WRONGPASS|NOAUTH",
        "another program refuses its login",
        advice="a database keeps the password with which its volume was first set up, and a secret "
        "that was made with `echo` ends in a newline",
    ),
    LogPattern(
        "log-certificate",
        r"x509: |(?i:certificate.verify.failed|certificate has expired)|PKIX path",
        "it does not accept a TLS certificate",
    ),
    LogPattern(
        "log-read-only",
        f"(?i){error_texts.READ_ONLY}|EROFS",
        "it may not write $subject, which is read-only",
        _PATH,
        "a path",
    ),
    LogPattern(
        "log-capability-missing",
        r"(?i)^[^/]*operation not permitted[^/]*$|\(are you root\?\)|\(you must be root\)"
        r"|\bmount\b.*(not permitted|permission denied)",
        "it may not make a system call, for which it probably lacks a capability",
        advice="the Swarm ignores `privileged`, `devices` and `security_opt` in a stack's file; "
        "`cap_add` works, and so does a plain container",
    ),
    LogPattern(
        "log-permission-denied",
        r"(?i)permission denied|\bEACCES\b|operation not permitted|\bEPERM\b|not writ(e)?able"
        r"|AccessDeniedException|wrong ownership",
        "it is denied permission for $subject",
        _PATH,
        "a file, a port or a system call",
    ),
    LogPattern(
        "log-no-space",
        f"(?i){error_texts.DISK_FULL}",
        "there is no space left for $subject",
        _PATH,
        "what it writes",
        "a disk or a tmpfs is full; /dev/shm has 64 MB unless a tmpfs is mounted there",
    ),
    LogPattern(
        "log-limit-reached",
        f"(?i){error_texts.NO_OPEN_FILES}|{error_texts.NO_PROCESSES}"
        r"|(create|start) (new )?thread|max_map_count|max file descriptors",
        "it has reached a limit on open files, processes or memory maps",
        advice="the limit is one of the service's ulimits, its pids limit, or the node's",
    ),
    LogPattern(
        "log-out-of-memory",
        f"(?i){error_texts.NO_MEMORY}|OutOfMemory|MemoryError",
        "it has run out of memory",
        advice="the limit is the program's own, such as its heap size, or the service's",
    ),
    LogPattern(
        "log-data-locked",
        r"(?i)(unable to|could not|cannot|can't|failed to) (\w+ )?lock|lock file .* exists"
        r"|database is locked",
        "another process holds the lock on its data",
        advice="two tasks on one node share a volume, also during an update with start-first",
    ),
    LogPattern(
        "log-setting-missing",
        r"(?i)(variable|password|secret)\b.{0,60}(not (set|specified|defined)|is required|missing)"
        r"|(missing|required) (\w+ )?(environment|env) var|unbound variable|parameter not set"
        r"|need to specify one of",
        "a variable or a password that it needs is not set",
        advice="`docker stack deploy` does not read .env, and a secret is a file, not a variable",
    ),
    LogPattern(
        "log-file-missing",
        r"(?i)no such file or directory|ENOENT|FileNotFound|is a directory",
        "$subject is missing, or is not a file",
        _PATH,
        "a file that it needs",
    ),
    LogPattern(
        "log-arguments-refused",
        r"(?i)(unknown|unrecognized|invalid|illegal) (option|flag|argument|command)"
        r"|flag provided but not defined",
        "it does not accept its arguments",
    ),
    LogPattern(
        "log-syntax-error",
        r"(?i)syntax ?error|unknown directive|(error|failed) (parsing|to parse)|yaml: line",
        "it cannot parse $subject",
        _PATH,
        "its configuration or a script",
    ),
)


def trouble_in_log(lines: Sequence[str]) -> LogTrouble | None:
    """Return the trouble in the last line that shows any."""
    for whole_line in reversed(lines[-MAX_LINES:]):
        line = _TIME.sub("", whole_line[:MAX_LINE_LENGTH])  # it would pass for a port
        for known in _PATTERNS:
            if re.search(known.pattern, line):
                subject = _subject(known, line)
                text = Template(known.text).substitute(subject=subject or known.default_subject)
                is_own = subject.startswith(("localhost", "127.", "::1", "[::1"))
                advice = known.advice or (_LOCALHOST_ADVICE if is_own else "")
                return LogTrouble(known.kind, text, subject, advice)
    return None


def _subject(known: LogPattern, line: str) -> str:
    line = redact(line).replace(f"://{REDACTED}@", "://")
    line = re.sub(r"^\s*/\S+: (?=.*/)", "", line)  # a script's own name, before another path
    for pattern in known.subject_patterns:
        match = re.search(pattern, line)
        if match:
            return match[1].rstrip(".")
    return ""


# -- Hosts, ports and repeated errors

MAX_PARSED_LENGTH = 1000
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
_HOST_OR_ADDRESS = r"(?:\d{1,3}(?:\.\d{1,3}){3}|[A-Za-z][\w.-]{0,100})"
_PATTERN = r"[\w.-]*[{[*%$]"  # stands for other names, as minio{1...4} and db{{.Task.Slot}} do
_URL = re.compile(
    rf"\b([a-z][a-z0-9]{{1,15}})(?:\+\w+)?://(?:[^/\s]*@)?(?!{_PATTERN})({_HOST_OR_ADDRESS})(?::(\d{{1,5}}))?"
)
_HOST_AND_PORT = (
    re.compile(rf"(?<![\w./@-])({_HOST_OR_ADDRESS})(?:/[\d.]+)?:(\d{{2,5}})\b(?![:.]\d)"),
    re.compile(
        rf"""(?<![\w./-])({_HOST_OR_ADDRESS})['"]?(?: \([^)]*\))?,? (?:on )?port[ =](\d{{2,5}})\b"""
    ),
)
_ADDRESS_WITHOUT_PORT = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w.:])")
_NOT_RESOLVED_NAME = re.compile(rf"({_HOST_OR_ADDRESS}) could not be resolved")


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
            lines.append(Line(record.at, record.text.strip()[:MAX_PARSED_LENGTH]))
        elif match := _API_LINE.search(raw):
            time, task_id, message = match.groups("")
            with contextlib.suppress(ValueError):
                at = parse_timestamp(time)
                lines.append(Line(at, message.strip()[:MAX_PARSED_LENGTH], task_id))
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
    return endpoints or [Endpoint(address) for address in _ADDRESS_WITHOUT_PORT.findall(text)]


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
        if prefix and re.fullmatch(_HOST_OR_ADDRESS, value):
            port = values.get(f"{prefix[1]}PORT", "")
            endpoints.append(
                Endpoint(value, int(port) if re.fullmatch(r"[1-5]?\d{1,4}", port) else 0)
            )
        else:
            endpoints += _endpoints_in(_NOT_A_PEER.sub("", value[:MAX_PARSED_LENGTH]))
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
