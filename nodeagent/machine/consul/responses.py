"""Parses a Consul agent's API responses and its log, and recognises Consul on a connection.

The adapter (`client.py`) and the facts of `diagnose` both use these functions. Only
`verify_is_consul` makes a request.
"""

from __future__ import annotations

import http.client
import re
import socket
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from nodeagent.core import error_texts, port_numbers
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject, Member
from nodeagent.machine.network.api_errors import NotConsulError

# How Consul reports a node whose gossip is encrypted with a key that is not in its keyring.
WRONG_GOSSIP_KEY = "keys could decrypt"

# The numeric status of a gossip member: hashicorp/serf, MemberStatus.
MEMBER_STATUS = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}


@dataclass(frozen=True, order=True)
class RaftServer:
    """One server in the Raft configuration; servers sort by their ids."""

    id: str  # Consul's node id
    address: str  # without the port
    is_voter: bool  # a server that has just joined votes only once it has proved stable


def dns_endpoint(config: JsonObject) -> tuple[str, int]:
    """Return the address and port at which a Consul with this configuration serves DNS.

    If DNS is disabled the port is 1, on which nothing answers.
    """
    address = nested_object(config, "addresses").get("dns") or "127.0.0.1"
    port = int(nested_object(config, "ports").get("dns") or port_numbers.CONSUL_DNS_PORT)
    return address, max(port, 1)  # -1 turns it off


def is_consul_page(page: str) -> bool:
    """Whether the index page of an HTTP server is Consul's.

    Without the web UI that page contains `Consul Agent`; with it, it redirects to `/ui/`.
    """
    return "Consul" in page or "/ui/" in page


def parse_members(entries: Iterable[JsonObject]) -> tuple[Member, ...]:
    """Parse the response to `GET /v1/agent/members`, without the members that have left.

    Anyone with the gossip key can choose any node name. Members whose names Consul itself would
    reject are left out, because names end up in messages and in the log (hashicorp/serf,
    `validateNodeName`).
    """
    members = []
    for entry in entries:
        is_valid_name = re.fullmatch(r"[A-Za-z0-9.-]{1,128}", entry["Name"])
        if is_valid_name and member_status(entry) != "left":
            members.append(parse_member(entry))
    return tuple(members)


def parse_member(entry: JsonObject) -> Member:
    """Parse one entry of `GET /v1/agent/members`."""
    tags = nested_object(entry, "Tags")
    build = tags.get("build", "")  # VERSION:REVISION
    return Member(
        name=entry["Name"],
        address=entry["Addr"],
        alive=member_status(entry) == "alive",
        server=tags.get("role") == "consul",
        node_id=tags.get("id", ""),
        version=build.partition(":")[0],
    )


def member_status(entry: JsonObject) -> str:
    """Return alive, leaving, left or failed; "none" for a status that serf does not document."""
    return MEMBER_STATUS.get(entry["Status"], "none")


def raft_stats(agent_self: JsonObject) -> JsonObject:
    """Return the Raft statistics in `GET /v1/agent/self`, whose values are all strings.

    A Consul client has none: {}.
    """
    return nested_object(agent_self, "Stats", "raft")


def raft_servers(stats: JsonObject) -> list[RaftServer]:
    """Return the Raft configuration as one server knows it locally, which needs no leader.

    Consul shows it as Go prints it: `[{Suffrage:Voter ID:… Address:10.10.0.11:8300} …]`.
    """
    printed = stats.get("latest_configuration", "")
    matches = re.findall(r"Suffrage:(\S+) ID:(\S*) Address:([^:}]+)", printed)
    servers = []
    for suffrage, id_, address in matches:
        is_voter = suffrage == "Voter"
        servers.append(RaftServer(id_, address, is_voter))
    return servers


# -- Consul's log
#
# Most lines have a time, a level and a message: `2026-11-24T02:32:40.123Z [WARN] agent: …`. What
# Consul prints before its logger starts, and when it exits, has no time and no level: `==> ` begins
# a message for the operator, `* ` begins one of several errors below it, and a crash is in Go's own
# format.

CRASH_PATTERN = r"^panic|^fatal error|^unexpected fault"
ADDRESS_IN_USE = "address already in use"  # follows the port that another program has bound
RUN_LOG_LINES = 1000  # enough for a failed start; in a crash, Go prints every goroutine's stack

# Why Raft can fail although its data is intact: an error of the system, a setting that Raft
# rejects (hashicorp/raft, `ValidateConfig`), or a snapshot with a valid checksum, as a newer Consul
# writes it.
_OTHER_CAUSE = re.compile(
    f"{error_texts.DISK_FULL}|{error_texts.READ_ONLY}|{error_texts.DISK_FAILED}"
    f"|{error_texts.NO_OPEN_FILES}|{error_texts.NO_MEMORY}|{error_texts.NO_PERMISSION}"
    r"|start Raft: (timeout|[\w ]+ (is too|must|cannot) |.*peers\.json)|failed to restore snapshot"
)

_LINE_WITH_LEVEL = re.compile(
    r"^\s*\d{4}-\d\d-\d\dT[\d:.+-]+Z? \[(?P<level>[A-Z]+)\]\s+(?P<message>.*)"
)
_PROBLEM_WITHOUT_LEVEL = re.compile(rf"^==> |^\s*\* |{CRASH_PATTERN}")
# What Consul logs at every start of a healthy node, and when it shuts down.
_NOISE = re.compile(
    r"skipping file /|BootstrapExpect is set to 1|bootstrap = true: do not|agent\.http: Request "
    r"error|==> (Starting|Log data|Consul agent running|Joining|Gracefully|Caught|Newer)|Deprecat"
)
_MAX_MESSAGE_CHARACTERS = 300


def is_problem(line: str) -> bool:
    """Whether a line is a warning, an error or a crash, unless healthy nodes log it too."""
    if _NOISE.search(line):
        return False
    match = _LINE_WITH_LEVEL.match(line)
    if match:
        return match["level"] not in ("INFO", "DEBUG", "TRACE")
    return bool(_PROBLEM_WITHOUT_LEVEL.match(line))


def normalized_message(line: str) -> str:
    """Return a line without its times and source ports, so that repeated messages are equal."""
    match = _LINE_WITH_LEVEL.match(line)
    message = match["message"] if match else line.strip()
    message = re.sub(r"(from=[\d.]+):\d+", r"\1", message)
    message = re.sub(r": current time \S+ is (after|before) \S+", "", message)
    return message[:_MAX_MESSAGE_CHARACTERS]


def database_damage(lines: Sequence[str]) -> str:
    """Return the error of the last run in a log if damaged Raft data caused it; otherwise "".

    Both `diagnose` and `recover` rely on this function. Damage causes many different messages, so
    it looks at where Consul failed: while loading the Raft data, or in the code that stores it. A
    file that Consul is not allowed to read causes the same final error, and only an earlier line
    shows the difference.
    """
    run = _last_run(lines)
    if any(map(_OTHER_CAUSE.search, run)):
        return ""
    for position, line in enumerate(run):
        if "Failed to start Raft" in line:
            return normalized_message(line)
        if re.match(CRASH_PATTERN, line):
            crashed_stack = "\n".join(run[position:]).split("\ngoroutine ")[:2][-1]
            return line if re.search(r"setupRaft|bolt\.|raft-wal", crashed_stack) else ""
    return ""


def _last_run(lines: Sequence[str]) -> Sequence[str]:
    """Return the lines of Consul's last run. Each run begins with `==> `."""
    starts = [position for position, line in enumerate(lines) if line.startswith("==> ")]
    return lines[max(starts, default=0) :]


def exit_reason(lines: Sequence[str]) -> str:
    """Return the line that says why Consul exited, given the last lines that it wrote."""
    marked = r"\*|==> (Error|error|failed)|panic"
    errors = [line for line in _last_run(lines) if re.match(marked, line)]
    if errors:
        return errors[-1]
    return lines[-1] if lines else "its log is empty"


# -- Verifying the peer
#
# No token is sent over a connection until the other end has been identified as Consul. A Swarm
# service that publishes port 8500 receives everything that is sent to that port, and would
# otherwise receive this node's tokens.

_MAX_PAGE_BYTES = 1 << 16  # Consul's root page is one line


def verify_is_consul(connection: socket.socket) -> None:
    """Request the root page; raises NotConsulError, or the error of a connection that fails."""
    try:
        page = _read_root_page(connection)
    except http.client.HTTPException as error:
        if isinstance(error, OSError):  # the other end has closed the connection
            raise
        page = ""
    if not is_consul_page(page):
        raise NotConsulError


def _read_root_page(connection: socket.socket) -> str:
    """Return the body of `GET /`; "" if it is too long to be Consul's."""
    connection.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    with http.client.HTTPResponse(connection, method="GET") as response:
        response.begin()
        page = response.read(_MAX_PAGE_BYTES)
        if not response.isclosed():  # the next response would begin with the rest of this one
            return ""
    return page.decode("latin-1")
