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


@pytest.mark.parametrize(
    ("lines", "is_damaged"),
    [
        # What 1.8.7 says of a raft.db that begins with zeros, that is cut off, or has other pages.
        pytest.param((START, f'{RAFT}invalid database"'), True, id="begins-with-zeros"),
        pytest.param((START, "unexpected fault address 0x7f41516f500a", "fatal error: fault",
                      "goroutine 1 [running]:"), True, id="cut-off"),
        pytest.param((START, "panic: page 72340172838076673 already freed", "",
                      "goroutine 1 [running]:"), True, id="other-pages"),
        # Whose database may be whole.
        pytest.param((START, f'{RAFT}open raft.db: permission denied"'), False, id="not-allowed"),
        pytest.param((START, f'{RAFT}write raft.db: no space left on device"'), False, id="full"),
        pytest.param((START, f'{RAFT}timeout"'), False, id="another-has-it"),
        pytest.param((START, f'{RAFT}invalid database"', START), False, id="repaired-since"),
        pytest.param((), False, id="no-log"),
    ],
)  # fmt: skip
def test_a_damaged_database_is_distinguished_from_an_inaccessible_one(
    lines: tuple[str, ...], is_damaged: bool
) -> None:
    """`recover` moves it away, which a cluster's only server must not do with an intact one."""
    assert bool(responses.database_damage(lines)) == is_damaged
