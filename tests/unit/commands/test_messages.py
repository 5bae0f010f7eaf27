"""How messages, errors and progress look on a terminal, and that a pipe gets them as they are."""

from __future__ import annotations

import io
import shlex
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodeagent.cli import main
from nodeagent.commands.messages import say
from nodeagent.core.advice import Fix, advise, join_lines, render
from nodeagent.core.errors import Exit, HostError
from nodeagent.core.progress import Progress
from nodeagent.laptop.ssh import cluster
from nodeagent.laptop.ssh.messages import relayed_output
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
            advise("birch is paused: run", "ssh -p 22 root@b nodeagent resume"),
            ["birch is paused: run", "    ssh -p 22 root@b nodeagent resume"],
            id="at-the-end",
        ),
        pytest.param(
            advise("It fails. See", "nodeagent diagnose demo").then(", and then push again"),
            ["It fails. See", "    nodeagent diagnose demo", "  and then push again"],
            id="in-the-middle",
        ),
        pytest.param(
            advise("denied (publickey)")
            .with_hint(advise("try:", "ssh root@10.0.0.1"))
            .then("; or add --destroyed"),
            ["denied (publickey)", "  try:", "    ssh root@10.0.0.1", "  or add --destroyed"],
            id="in-a-parenthesis",
        ),
        pytest.param(
            join_lines([advise("run", "git pull"), advise("or", "mv a .")]),
            ["run", "    git pull", "or", "    mv a ."],
            id="on-several-lines",
        ),
        pytest.param(
            advise("run:", "nodeagent logs demo on and for."),
            ["run:", "    nodeagent logs demo on and for."],
            id="with-arguments-that-look-like-english",
        ),
        pytest.param(
            join_lines(["To continue:", Fix("nodeagent restore demo shop_db --node worker1")]),
            ["To continue:", "  nodeagent restore demo shop_db \\", "    --node worker1"],
            id="below-its-sentence",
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
            advise("a.yaml:3: is wrong").with_hint(
                "indent the keys of one section by the same number"
            ),
            ["a.yaml:3: is wrong", "  indent the keys of one section by the", "    same number"],
            id="a-long-hint",
        ),
        pytest.param("usage: nodeagent add [-h]", ["usage: nodeagent add [-h]"], id="usage"),
        pytest.param("NAME   ROLE\n  a    b\n", ["NAME   ROLE", "  a    b", ""], id="a-table"),
    ],
)
def test_a_command_gets_a_line_of_its_own(message: str, lines: list[str]) -> None:
    assert render(message, 40) == lines


def test_a_long_command_is_the_same_for_the_shell() -> None:
    command = "ssh-keygen -R '[10.0.0.1]:22' -f 'a b, c/hosts' && ssh-keygen -R ::1 -f ../a.b/hosts"
    error = HostError("trust", "b", "no", advise("if it is new:", command))
    assert str(error) == f"could not trust b: no (if it is new: {command})"
    _, _, *lines = render(error.advice, 40)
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


def test_an_f_string_cannot_turn_a_command_into_words():
    with pytest.raises(TypeError):
        _ = f"{advise('run', 'git pull')}, and push again"


@pytest.mark.parametrize(
    ("width", "command"),
    [
        pytest.param("40", "  nodeagent restore demo shop_db \\\n    --node worker1", id="told"),
        pytest.param("", "  nodeagent restore demo shop_db --node worker1", id="as-0.7.0"),
    ],
)
def test_a_command_from_a_node_can_be_pasted(monkeypatch, capfd, width, command):
    monkeypatch.setenv("NODEAGENT_COLUMNS", width)
    say("To continue the restore that has not finished:")
    say(Fix("nodeagent restore demo shop_db --node worker1"))
    sent = capfd.readouterr().out
    terminal = on_terminal(monkeypatch)
    standard_streams.prepare()
    for line in sent.splitlines():
        say(relayed_output(line))
    sys.stderr.write(sent)
    shown = f"To continue the restore that has not\n  finished:\n{command}\n"
    assert terminal.getvalue() == shown * 2


@pytest.mark.parametrize(("option", "is_told"), [("--yes", True), ("--json", False)])
def test_a_node_is_told_the_terminals_width(monkeypatch, option, is_told):
    on_terminal(monkeypatch)
    monkeypatch.setattr(cluster, "stream_program", stream := Mock(return_value=0))
    cluster.follow_command(Mock(), Mock(), "move", option)
    assert (stream.call_args.args[2][:2] == ["env", "NODEAGENT_COLUMNS=40"]) == is_told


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
