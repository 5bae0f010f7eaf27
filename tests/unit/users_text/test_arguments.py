"""The arguments of the laptop's commands. They come from the parsers, so new ones are covered."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from nodeagent import cli
from nodeagent.commands.command_table import COMMANDS, PUBLIC_COMMANDS
from nodeagent.core import json_records
from nodeagent.core.advice import advise, render
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from tests.unit.laptop.sequences import use_simulated_adapters
from tests.unit.laptop.test_changing_commands import with_releases
from tests.unit.users_text.texts import START, split_by_a_shell, texts
from tools import reference

PARSERS = {
    words: parser
    for words, parser in reference.public_parsers(PUBLIC_COMMANDS).items()
    if reference.place(words, parser) in (reference.COMPUTER, reference.BOTH)
}
#: Valid values of the arguments, by their names in the parsers.
USUAL = {
    "files": "stack.yaml",
    "machines": "demo/machines.txt",
    "stack": "site",
    "service": "site_db",
    "node": "cedar",
    "login": "elm",
    "port": "80",
    "name": "elm",
    "names": "site",
}
#: Up to a text that is an unquoted word of a command, or the start of one.
PROGRAM = rf"nodeagent (?:{'|'.join(COMMANDS)})|docker \w+|echo|mv"
UNQUOTED = re.compile(rf"\b(?:{PROGRAM})(?: [\w./=>-]+)*? [\w./=>-]*{START}")


class RecordingShell:
    """Records what is sent to the simulated machines. Whatever they do not know fails."""

    def __init__(self, shell):
        self.shell, self.scripts, self.arguments = shell, [], []

    def __getattr__(self, method):
        def call(machine="", *arguments, **options):
            if method in ("run_call", "open_pipe"):
                self.arguments += texts_in(json_records.to_json(arguments[0].arguments))
            elif method == "interact":
                self.arguments += arguments
            elif method != "prepare":
                self.scripts += arguments[:1]
                self.arguments += arguments[1:]
            self.scripts.append(machine)
            try:
                return getattr(self.shell, method)(machine, *arguments, **options)
            except (AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
                raise HostError("run", "a command", "it is not simulated") from error

        return call


def texts_in(value):
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        return [text for each in value for text in texts_in(each)]
    return [str(value)]


def refuse(*_arguments, **_options):
    raise OSError("no command of this test may reach a real machine or program")


@pytest.fixture
def run(monkeypatch, tmp_path, capfd):
    use_simulated_adapters(monkeypatch, tmp_path)
    monkeypatch.setattr("nodeagent.core.paths.SPEC", tmp_path / "etc/node.yaml")
    monkeypatch.setattr("os.geteuid", lambda: 1000)  # so that nothing takes this for a node
    monkeypatch.setattr("psutil.Process.children", lambda _process: [])  # they are the test's own
    monkeypatch.setattr("socket.socket.connect", refuse)
    monkeypatch.setattr("socket.socket.bind", refuse)
    monkeypatch.setattr("socket.getaddrinfo", refuse)
    monkeypatch.setattr("subprocess.Popen.__init__", refuse)

    def run(text, words, directory="demo"):
        laptop = with_releases(monkeypatch)
        Path(directory).mkdir(exist_ok=True)
        for name in ("machines.txt", "cluster.yaml"):
            Path(directory, name).write_text(laptop.read(name))
        shell = RecordingShell(laptop.shell)
        monkeypatch.setattr("nodeagent.machine.ssh.client.SshClient", lambda _: shell)
        with contextlib.suppress(SystemExit):
            cli.main(words)
        shutil.rmtree(directory)
        for script in map(str, shell.scripts):
            assert START not in script or text in "".join(shlex.split(script)), (words, script)
        for word in shell.arguments:
            assert START not in word or text in word or json.dumps(text)[1:-1] in word, words
        output = "".join(capfd.readouterr())
        assert shlex.quote(text) == text or not UNQUOTED.search(output), (words, output)

    return run


def command_lines(words, parser, text):
    """Yield command lines with the text in one argument after the other, except the directory."""
    actions = [each for each in parser._actions if each.nargs != 0 and not each.choices]
    operands = [each for each in actions if not each.option_strings]
    if operands and operands[0].dest in ("directory", "name"):
        operands.pop(0)
    required = [USUAL[each.dest] for each in operands if each.nargs in (None, "+")]
    start = [*words.split(), "demo"]
    yield [*start, *required]
    for at in range(len(operands)):
        before = [USUAL.get(each.dest, "a") for each in operands[:at]]
        yield [*start, *before, text, *required[at + 1 :]]
    for action in actions:
        if action.option_strings:
            yield [*start, *required, action.option_strings[-1], text]
    if words in ("ssh", "exec"):
        yield [*start, *required, "--", "echo", text]


@pytest.mark.parametrize("words", PARSERS)
def test_an_argument_is_refused_or_arrives_unchanged(words, run):
    for text in texts(words, 3):
        usual, *others = command_lines(words, PARSERS[words], text)
        run(text, [text if word == "demo" else word for word in usual], directory=text)
        for line in others:
            run(text, line)


@pytest.mark.parametrize("columns", [30, 80])
def test_a_command_that_is_wrapped_on_a_terminal_has_the_same_words(columns):
    for text in texts("wrapped", 20):
        words = ["nodeagent", "restore", text, f"volume/{text} and {text}", "--node", text]
        message = advise("To fix it, run:", shell_command(*words))
        _, *lines = render(message, columns)
        assert split_by_a_shell("\n".join(lines).strip()) == words
