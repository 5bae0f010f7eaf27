"""Lines of Consul's log: which of them report a problem, and why Consul exited."""

from __future__ import annotations

import pytest

from nodeagent.machine.consul import responses

TIME = "    2026-11-24T02:32:40.123Z"


@pytest.mark.parametrize(
    ("line", "is_problem"),
    [
        pytest.param(f"{TIME} [INFO]  agent: Synced node info", False, id="info"),
        pytest.param(f"{TIME} [WARN]  agent: odd", True, id="a-warning"),
        pytest.param(f"{TIME} [ERROR] agent.http: Request error: x", False, id="a-clients-error"),
        pytest.param("==> Starting Consul agent...", False, id="a-start"),
        pytest.param("==> failed to parse /consul/config/consul.json", True, id="a-refusal"),
        pytest.param("\t* invalid config key retry_joinn", True, id="one-of-several-errors"),
        pytest.param("panic: page 7 already freed", True, id="a-crash"),
        pytest.param("           Version: '1.8.7'", False, id="what-a-start-shows"),
    ],
)
def test_warnings_and_errors_are_problems_unless_healthy_nodes_log_them(
    line: str, *, is_problem: bool
) -> None:
    assert responses.is_problem(line) == is_problem


def test_messages_that_differ_in_port_and_time_are_one() -> None:
    heard = "[ERROR] agent: failed to receive: No key from=10.9.0.1"
    first = responses.normalized_message(f"{TIME} {heard}:44028")
    assert first == responses.normalized_message(f"    2026-11-24T02:35:01.9Z {heard}:51930")
    assert first == "agent: failed to receive: No key from=10.9.0.1"


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        pytest.param((), "its log is empty", id="nothing-written"),
        pytest.param(("==> Error: a", "goroutine 1"), "==> Error: a", id="what-is-marked"),
        pytest.param(("==> failed to parse", "* a key"), "* a key", id="the-cause-below-it"),
        pytest.param(("one", "two"), "two", id="the-last-line-else"),
    ],
)
def test_the_reason_why_consul_ended_is_found_in_its_log(
    lines: tuple[str, ...], reason: str
) -> None:
    assert responses.exit_reason(lines) == reason


START = "==> Starting Consul agent..."
FAILED = '[ERROR] agent: Error starting agent: error="Failed to start Consul server: '
RAFT = f"2026-12-22T07:26:04.031Z {FAILED}Failed to start Raft: "
NO_SNAPSHOT = f'{RAFT}failed to load any existing snapshots"'
UNREADABLE = 'failed to open state file: error="open raft/snapshots/2-20-1: permission denied"'
IN_BOLT = ("goroutine 1 [running]:", "github.com/boltdb/bolt.(*freelist).read(0xc0004c5e60)")
IN_RAFT = (
    "goroutine 1 [running]:",
    "consul/agent/consul.(*Server).setupRaft(0xc000318700)",
)


@pytest.mark.parametrize(
    ("lines", "is_damaged"),
    [
        # The errors of 1.8.7 for a raft.db that begins with zeros, that is cut off, or has other
        # pages.
        pytest.param((START, f'{RAFT}invalid database"'), True, id="begins-with-zeros"),
        pytest.param((START, "unexpected fault address 0x7f41516f500a", "fatal error: fault",
                      *IN_BOLT), True, id="cut-off"),
        pytest.param((START, "panic: page 72340172838076673 already freed", "", *IN_BOLT), True,
                     id="other-pages"),
        # The errors of 1.8.7 and 1.22.0 for a truncated snapshot, an empty meta.json and a damaged
        # WAL.
        pytest.param((START, NO_SNAPSHOT), True, id="truncated-snapshot"),
        pytest.param((START, "panic: log not found", *IN_RAFT), True, id="empty-meta-json"),
        pytest.param((START, f'{RAFT}failed to get last log at index 4: log not found"'), True,
                     id="overwritten-wal"),
        # Failures in which the database may be intact.
        pytest.param((START, f'{RAFT}open raft.db: permission denied"'), False, id="not-allowed"),
        pytest.param((START, f'{RAFT}write raft.db: no space left on device"'), False, id="full"),
        pytest.param((START, f'{RAFT}timeout"'), False, id="another-has-it"),
        pytest.param((START, f'{RAFT}invalid database"', START), False, id="repaired-since"),
        pytest.param((START, UNREADABLE, NO_SNAPSHOT), False, id="snapshot-not-allowed"),
        pytest.param((START, UNREADABLE, "panic: log not found", *IN_RAFT), False,
                     id="meta-json-not-allowed"),
        pytest.param((START, UNREADABLE, NO_SNAPSHOT, START, NO_SNAPSHOT), True,
                     id="allowed-since-but-damaged"),
        pytest.param((START, 'failed to restore snapshot: error="Unrecognized msg type 31"',
                      NO_SNAPSHOT), False, id="snapshot-of-a-newer-consul"),
        pytest.param((START, f'{RAFT}SnapshotInterval is too low"'), False, id="raft-setting"),
        pytest.param((START, f'{RAFT}Protocol version 9 must be >= 1 and <= 3"'), False,
                     id="raft-protocol"),
        pytest.param((START, f'{RAFT}recovery failed to parse peers.json: EOF"'), False,
                     id="peers-json"),
        pytest.param((START, f'{FAILED}Failed to start RPC layer: bind: address already in use"'),
                     False, id="busy-port"),
        pytest.param((START, NO_SNAPSHOT, "==> failed to parse consul.json"), False,
                     id="bad-configuration-since"),
        pytest.param((START, "fatal error: out of memory", *IN_RAFT), False, id="no-memory"),
        pytest.param((START, "panic: nil map", "goroutine 9 [running]:", "agent.(*DNSServer).x()",
                      *IN_BOLT), False, id="crash-in-another-goroutine"),
        pytest.param((), False, id="no-log"),
    ],
)  # fmt: skip
def test_a_damaged_database_is_distinguished_from_an_inaccessible_one(
    lines: tuple[str, ...], is_damaged: bool
) -> None:
    """`recover` moves a damaged database away, which must never happen to an intact one."""
    assert bool(responses.database_damage(lines)) == is_damaged
