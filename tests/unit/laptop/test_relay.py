"""Commands for one node that are given a cluster's directory, and run over SSH.

The relay's pipes are real here, with a script in place of the node's nodeagent.
"""

from __future__ import annotations

import argparse
import io
import shlex
import stat
import sys
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.commands import on_server
from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine.ssh.login import RemoteResult
from tests.unit.keyboard import Keyboard
from tests.unit.laptop.answering_machines import STATUS, Machines, cluster_status, machines
from tests.unit.laptop.fake_ssh import LocalPipes

__all__ = ["machines"]
Out = pytest.CaptureFixture[bytes]
CONTENT = b"x" * 200_000 + b"\xff\x00\x1b[2J\r\nno newline at the end"
NODEAGENT = """#!/bin/sh
echo "$*" > ../command
for last; do :; done
case "$*" in
*"snapshot save"*) cp ../content "$last"; echo Saved; [ ! -e ../fails ] ;;
*/dev/stdin*) cat ;;
*) cat ../content ;;
esac
"""


@pytest.fixture
def server(machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the server's directory; `home` in it is its working and its temporary directory."""
    root = tmp_path / "server"
    (root / "home").mkdir(parents=True)
    (root / "content").write_bytes(CONTENT)
    for name, text in {"nodeagent": NODEAGENT, "docker": "#!/bin/sh\nexit 1\n"}.items():
        (root / name).write_text(text)
        (root / name).chmod(0o755)

    home = root / "home"
    env = ["env", f"--chdir={home}", f"PATH={root}:/usr/bin:/bin", f"TMPDIR={home}"]
    monkeypatch.setattr(paths, "LAUNCHER", root / "nodeagent")
    monkeypatch.setattr(machines, "open_pipe", LocalPipes(*env).open_pipe)
    monkeypatch.setattr(sys, "stdin", io.StringIO("no\n"))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    return root


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("line", ["consul demo kv export", "services demo --json"])
def test_output_reaches_a_file_unchanged(line: str, capfdbinary: Out) -> None:
    assert main(line.split()) == Exit.OK
    assert capfdbinary.readouterr().out == CONTENT


@pytest.mark.usefixtures("server")
def test_a_terminal_gets_whole_lines_without_control_characters(
    capfdbinary: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main(["consul", "demo", "kv", "export"]) == Exit.OK
    shown = capfdbinary.readouterr().out.decode()
    assert shown == "x" * 200_000 + "\ufffd\nno newline at the end"


def test_a_snapshot_is_saved_on_this_computer_only(server: Path) -> None:
    assert main(["consul", "-v", "demo", "snapshot", "save", "-stale", "my snap"]) == Exit.OK
    assert list((server / "home").iterdir()) == []
    assert Path("my snap").read_bytes() == CONTENT
    assert stat.S_IMODE(Path("my snap").stat().st_mode) == 0o600
    assert "snapshot save -stale /" in (server / "command").read_text()


def test_a_failed_snapshot_keeps_the_earlier_file(server: Path, capfdbinary: Out) -> None:
    (server / "fails").touch()
    Path("snap").write_text("earlier")
    assert main(["consul", "demo", "snapshot", "save", "snap"]) == 1
    assert list((server / "home").iterdir()) == []
    assert (Path("snap").read_text(), capfdbinary.readouterr().out) == ("earlier", b"")


@pytest.mark.parametrize(
    "words",
    [
        "snapshot restore FILE",
        "snapshot inspect FILE",
        "kv import @FILE",
        "kv put key @FILE",
        "acl policy create -rules=@FILE -name web",
    ],
)
def test_consul_reads_the_file_on_this_computer(server: Path, words: str, capfdbinary: Out) -> None:
    command = ["consul", "demo", *words.split()]
    assert main(command) == Exit.USAGE
    assert f"ssh demo server1 -- nodeagent consul {words}".encode() in capfdbinary.readouterr().err
    Path("FILE").write_bytes(b"local\xff")
    assert main(command) == Exit.OK
    assert capfdbinary.readouterr().out == b"local\xff"
    assert (server / "command").read_text() == f"consul {words}\n".replace("FILE", "/dev/stdin")


@pytest.mark.parametrize("words", ["kv get @key", "snapshot save -h", "snapshot"])
def test_other_words_are_no_files(server: Path, words: str) -> None:
    main(["consul", "demo", *words.split()])
    assert (server / "command").read_text() == f"consul {words}\n"


@pytest.mark.parametrize(
    "line", ["secrets -v forget demo worker1", "secrets demo --verbose forget worker1"]
)
def test_forget_asks_wherever_the_options_are(server: Path, line: str) -> None:
    assert main(line.split()) == Exit.BLOCKED
    assert not (server / "command").exists()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["pause", "demo", "--node", ""], "--node needs the name"),
        (["resume", "demo", "--node="], "--node needs the name"),
        (["reset", "demo", "--node", ""], "--node needs the name"),
        (
            ["secrets", "-v", "new", "demo", "keys.json"],
            "secrets new does not take a cluster directory",
        ),
    ],
)
def test_a_refused_command_reaches_no_machine(
    machines: Machines, capfdbinary: Out, words: list[str], message: str
) -> None:
    assert main(words) == Exit.USAGE
    assert message.encode() in capfdbinary.readouterr().err
    assert machines.calls == []


@pytest.mark.parametrize("line", ["restore demo db --download out", "drain demo worker1"])
def test_a_server_that_is_too_old_gets_no_command(line, machines, capfd):
    old = cluster_status().output.replace("0.7.0", "0.6.0")
    machines.answers[STATUS] = RemoteResult(0, old, "")
    assert main(line.split()) == Exit.BLOCKED
    said = " ".join(capfd.readouterr().err.split())
    assert said.startswith("nodeagent: server1 has nodeagent 0.6.0, which is too old")
    assert said.endswith("nodeagent push demo --upgrade")


@pytest.mark.usefixtures("machines")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--download out", "--download needs a service, a stack or volume/NAME"),
        ("secret/word --download out", "--download needs a service, a stack or volume/NAME"),
        ("db --path a", "--path needs --download"),
        ("db --download demo/machines.txt", "--download needs a directory"),
        ("db --download out --node worker1", "--node cannot be combined with --download"),
        ("db --download out --empty", "--empty cannot be combined with --download"),
        ("db --download out --json", "--json cannot be combined with --download"),
        ("--download out --machines new", "--machines cannot be combined with --download"),
    ],
)
def test_a_download_refuses_the_options_of_a_restore(
    options: str, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["restore", "demo", *options.split()]) == Exit.USAGE
    assert message in capfd.readouterr().err


#: How `restore` and `move` of 0.7.0 ask: only with --ask, since a server has no terminal.
ASKING_NODEAGENT = """#!/bin/sh
echo "The plan."
case " $* " in
*" --ask "*) echo "Replace it? [y/N]"; read answer; [ "$answer" = y ] || exit 3 ;;
esac
touch ../replaced
"""


@pytest.mark.parametrize("line", ["move demo db worker1", "restore demo db --node worker1"])
def test_a_server_replaces_data_for_a_script_only_with_yes(
    server: Path, line: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (server / "nodeagent").write_text(ASKING_NODEAGENT)
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    assert main(line.split()) == Exit.BLOCKED
    said = capfd.readouterr()
    assert (said.out, (server / "replaced").exists()) == ("The plan.\nReplace it?\n", False)
    again = shlex.split(said.err.rpartition("run: nodeagent ")[2])
    assert again == [*line.split(), "--yes"]
    assert (main(again), (server / "replaced").exists()) == (Exit.OK, True)


@pytest.mark.parametrize(("exit_code", "ending"), [(0, "Done."), (3, "It is refused.")])
def test_a_server_that_does_not_ask_needs_no_yes(
    server: Path,
    exit_code: int,
    ending: str,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    (server / "nodeagent").write_text(f"#!/bin/sh\necho {ending}; exit {exit_code}\n")
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert main(["restore", "demo", "secret/db"]) == exit_code
    assert capfd.readouterr() == (f"{ending}\n", "")


def test_a_server_that_gets_no_answer_ends_after_its_question(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    with pytest.raises(SystemExit, match="3"):
        on_server.question_for(argparse.Namespace(ask=True))("Replace it?")
    assert capsys.readouterr() == ("Replace it? [y/N]\n", "")


def test_forget_passes_the_answer_on(server: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    words = ["secrets", "forget", "demo", "worker1"]
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    assert (main(words), (server / "command").exists()) == (Exit.BLOCKED, False)
    monkeypatch.setattr(sys, "stdin", Keyboard("y\n"))
    assert main(words) == Exit.OK
    assert (server / "command").read_text() == "secrets forget worker1 --yes\n"
