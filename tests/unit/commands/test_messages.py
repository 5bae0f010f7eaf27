"""How messages, errors and progress look on a terminal, and that a pipe gets them as they are."""

from __future__ import annotations

import io
import shlex
import sys
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.commands.messages import say, wrap_message
from nodeagent.core.errors import Exit, HostError, in_parentheses, join_messages, own_line
from nodeagent.core.progress import Progress
from nodeagent.machine import standard_streams


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True

    def fileno(self) -> int:
        return 0


def on_terminal(monkeypatch: pytest.MonkeyPatch, kind: str = "xterm") -> Terminal:
    terminal = Terminal()
    monkeypatch.setenv("TERM", kind)
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(sys, "stderr", terminal)
    return terminal


@pytest.mark.parametrize(
    ("message", "lines"),
    [
        pytest.param(
            "birch is paused: run" + own_line("ssh -p 22 root@b nodeagent resume"),
            ["birch is paused: run", "    ssh -p 22 root@b nodeagent resume"],
            id="at-the-end",
        ),
        pytest.param(
            "It fails. See" + own_line("nodeagent diagnose demo") + ", and then push again",
            ["It fails. See", "    nodeagent diagnose demo", "  and then push again"],
            id="in-the-middle",
        ),
        pytest.param(
            "denied (publickey)"
            + in_parentheses("try:" + own_line("ssh root@10.0.0.1"))
            + "; or add --destroyed",
            ["denied (publickey)", "  try:", "    ssh root@10.0.0.1", "  or add --destroyed"],
            id="in-a-parenthesis",
        ),
        pytest.param(
            join_messages("\n", ["run" + own_line("git pull"), "or" + own_line("mv a .")]),
            ["run", "    git pull", "or", "    mv a ."],
            id="on-several-lines",
        ),
        pytest.param(
            "run:" + own_line("nodeagent logs demo on and for."),
            ["run:", "    nodeagent logs demo on and for."],
            id="with-arguments-that-look-like-english",
        ),
        pytest.param(
            "To continue:\n  nodeagent restore demo shop_db --node worker1",
            ["To continue:", "  nodeagent restore demo shop_db \\", "    --node worker1"],
            id="from-another-machine",
        ),
        pytest.param(
            "it is an older copy, so run `nodeagent push demo`.",
            ["it is an older copy, so run", "  `nodeagent push demo`."],
            id="in-backticks",
        ),
        pytest.param(
            "  nodeagent is not installed in /usr/local/no-such-directory",
            ["  nodeagent is not installed in", "    /usr/local/no-such-directory"],
            id="no-command",
        ),
        pytest.param(
            "could not run systemctl start x: failed",
            ["could not run systemctl start x: failed"],
            id="one-that-failed",
        ),
        pytest.param(
            "a.yaml:3: is wrong"
            + in_parentheses("indent the keys of one section by the same number"),
            ["a.yaml:3: is wrong", "  indent the keys of one section by the", "    same number"],
            id="a-long-hint",
        ),
        pytest.param("usage: nodeagent add [-h]", ["usage: nodeagent add [-h]"], id="usage"),
        pytest.param("NAME   ROLE\n  a    b\n", ["NAME   ROLE", "  a    b", ""], id="a-table"),
    ],
)
def test_a_command_gets_a_line_of_its_own(message: str, lines: list[str]) -> None:
    assert wrap_message(message, 40).split("\n") == lines


def test_a_long_command_is_the_same_for_the_shell() -> None:
    command = "ssh-keygen -R '[10.0.0.1]:22' -f 'a b, c/hosts' && ssh-keygen -R ::1 -f ../a.b/hosts"
    error = HostError("trust", "b", "no", "if it is new:" + own_line(command))
    assert str(error) == f"could not trust b: no (if it is new: {command})"
    _, _, *lines = wrap_message(str(error), 40).split("\n")
    assert max(map(len, lines)) <= 40
    assert shlex.split("\n".join(lines).replace("\\\n", "")) == shlex.split(command)


def test_an_error_is_wrapped_only_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["bootstrap", "no-such"]) == Exit.USAGE
    text, command = "nodeagent: name a list of machines:", "nodeagent bootstrap no-such FILE"
    assert capfd.readouterr().err == f"{text} {command}\n"
    terminal = on_terminal(monkeypatch)
    assert main(["bootstrap", "no-such"]) == Exit.USAGE
    assert terminal.getvalue() == f"{text}\n    {command}\n"


def test_the_command_in_a_files_hint_is_the_last_line(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.txt").write_text("server1 192.0.2.51\n", "utf-8")
    terminal = on_terminal(monkeypatch)
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["validate", "a.txt"]) == Exit.BAD_SPEC
    assert terminal.getvalue().endswith(":\n    nodeagent validate --machines a.txt\n")


@pytest.mark.parametrize(
    ("kind", "shown"),
    [
        ("xterm", "a: 1\n<1>a: 1\nb: 1\n<2>a: 2\nb: 1\na key\nb: 2\n<1>b: 3\n"),
        ("dumb", "a: 1\nb: 1\na: 2\na key\nb: 2\nb: 3\n"),
    ],
)
def test_progress_erases_only_progress(
    monkeypatch: pytest.MonkeyPatch, kind: str, shown: str
) -> None:
    terminal = on_terminal(monkeypatch, kind)
    standard_streams.prepare()
    for machine, activity in ("a1", "b1", "a2"):
        say(Progress.of(machine, activity))
    print("a key", file=sys.stderr)
    for activity in "23":
        say(Progress.of("b", activity))
    assert (
        terminal.getvalue().replace("\x1b[J", "").replace("\x1b[", "<").replace("A", ">") == shown
    )
