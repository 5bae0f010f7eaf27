"""What makes the command line learnable: help, suggestions, completion, and consistent flags."""

from __future__ import annotations

import os
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from nodeagent.cli import main, make_parser
from nodeagent.commands import completion, suggestions
from nodeagent.commands.command_table import (
    EVERYDAY_COMMANDS,
    INTERNAL_COMMANDS,
    OCCASIONAL_COMMANDS,
    PUBLIC_COMMANDS,
)
from nodeagent.commands.parser import Parser
from nodeagent.core.errors import Exit
from tools import reference, shell_files

Out = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def parsers() -> dict[str, Parser]:
    return dict(reference.parsers())


def error_line(words: str, capsys: Out) -> str:
    with pytest.raises(SystemExit) as ended:
        make_parser(words.split()).parse_args(words.split())
    assert ended.value.code == Exit.USAGE
    return capsys.readouterr().err.splitlines()[-1]


def test_without_a_command_the_everyday_commands_are_listed(capfd: Out) -> None:
    assert main([]) == Exit.USAGE
    printed = capfd.readouterr()
    assert printed.out == ""
    listed = re.findall(r"^  ([a-z][\w-]*) ", printed.err, re.MULTILINE)
    assert listed == [name for names in EVERYDAY_COMMANDS.values() for name in names]
    assert {name for names in OCCASIONAL_COMMANDS.values() for name in names} < {*PUBLIC_COMMANDS}
    assert main(["help", "--all"]) == Exit.OK
    assert re.findall(r"^  ([a-z][\w-]*) ", capfd.readouterr().out, re.MULTILINE) == [
        *PUBLIC_COMMANDS
    ]


@pytest.mark.parametrize(
    ("words", "command"),
    [
        ("", ""),
        ("push", "push"),
        ("push demo", "push"),
        ("secrets rotate", "secrets rotate"),
        ("consul members", "consul"),
    ],
)
def test_help_is_the_same_as_the_option(words: str, command: str, capfd: Out) -> None:
    with pytest.raises(SystemExit):
        main([*command.split(), "--help"])
    expected = capfd.readouterr().out
    assert expected.startswith(f"usage: nodeagent {command}")
    assert main(["help", *words.split()]) == Exit.OK
    assert capfd.readouterr().out == expected


@pytest.mark.parametrize(
    ("words", "is_verbose"),
    [
        ("status", False),
        ("-v status", True),
        ("status -v", True),
        ("secrets -v new file", True),
        ("secrets new file --verbose", True),
        ("consul kv get -v", False),
    ],
)
def test_verbose_works_before_and_after_the_command(words: str, is_verbose: bool) -> None:
    assert make_parser(words.split()).parse_args(words.split()).verbose == is_verbose


@pytest.mark.parametrize(
    ("words", "suggestion"),
    [
        ("stauts", "status"),
        ("Status", "status"),
        ("unistall", "uninstall"),
        ("undrain", "drain --back"),
        ("undrian", "drain --back"),
        ("upgarde", "push --upgrade"),
        ("init", "bootstrap"),
        ("secrets create", "new"),
        ("status --wiat", "--wait"),
        ("apply --timout=5", "--timeout"),
        ("status -json", "--json"),
        ("push demo --dry-run", "--plan"),
        ("push demo --overwite", "--overwrite"),
        ("frobnicate", None),
        ("restrat", "restart"),
        ("unseal", None),
        ("dedrain", None),
        ("decompose", None),
        ("going-dwon", None),
        ("rnu", None),
        ("reset --dry-run", None),
        ("reset --keep-secrets", None),
        ("install --start", None),
        ("drain --no-force", None),
        ("update --no-now", None),
        ("leave --with-quorum", None),
    ],
)
def test_a_suggestion_is_what_was_meant_and_never_its_opposite(
    words: str, suggestion: str | None, capsys: Out
) -> None:
    line = error_line(words, capsys)
    assert re.findall(r"\(did you mean (.*)\?\)", line) == ([suggestion] if suggestion else [])
    assert "verify-image" not in line, "it lists all commands"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("uninstall", "`sudo nodeagent leave`, then `sudo nodeagent reset`"),
        ("uninstall --yes", "`sudo nodeagent leave`, then `sudo nodeagent reset`"),
        ("apply demo", "for a cluster: nodeagent push CLUSTER)"),
        ("secrets rotate all", "(choose from gossip, tokens, ca, swarm, wireguard)"),
        ("-v secrets -v rotat", "(did you mean rotate?)"),
        ("status --frob", "there is no option --frob; see nodeagent status --help"),
    ],
)
def test_a_mistake_names_what_to_type(words: str, expected: str, capsys: Out) -> None:
    assert expected in error_line(words, capsys).replace("'", "")  # Python 3.11 quotes choices


def test_every_suggestion_exists(parsers: dict[str, Parser]) -> None:
    commands = [*suggestions.COMMANDS_ON_A_NODE.values()]
    commands += suggestions.COMMANDS_FOR_A_CLUSTER.values()
    texts = re.findall(r"nodeagent ([^`\n]+)", "\n".join(commands))
    for synonyms in suggestions.SYNONYMS.values():
        texts += [text for text in synonyms if text not in ("new", "--plan", "--back")]
    for text in texts:
        command, *words = text.split()
        assert command in PUBLIC_COMMANDS, text
        options = {word for word in words if word.startswith("--")}
        assert options <= parsers[command]._option_string_actions.keys(), text


@pytest.mark.parametrize("allows_options_between_positionals", [False, True])
def test_an_unknown_option_among_positionals_is_named(
    allows_options_between_positionals: bool, capsys: Out
) -> None:
    parser = Parser(prog="nodeagent drain")
    parser.allows_options_between_positionals = allows_options_between_positionals
    parser.add_argument("directory", nargs="?")
    parser.add_argument("node", nargs="?")
    parser.add_argument("--back", action="store_true")
    with pytest.raises(SystemExit):
        parser.parse_args(["demo", "--bakc", "worker1"])
    assert "(did you mean --back?)" in capsys.readouterr().err
    assert parser.parse_args(["demo", "worker1", "--back"]).node == "worker1"


def test_a_flag_takes_the_same_kind_of_value_in_every_command(parsers: dict[str, Parser]) -> None:
    """The kind is what the help shows: nothing for a switch, else FILE, S, NODE and so on."""
    kinds: dict[str, dict[str, object]] = defaultdict(dict)
    for command, parser in parsers.items():
        for flag, action in parser._option_string_actions.items():
            kinds[flag][command] = "switch" if action.nargs == 0 else action.metavar or "value"
    assert len(kinds["--timeout"]) > 1
    del kinds["-f"]  # as in Compose, it is a file for deploy, and --follow for logs
    mixed = {
        flag: by_command for flag, by_command in kinds.items() if len(set(by_command.values())) > 1
    }
    assert mixed == {}


#: The flags of the last release, which users' scripts contain and its programs send.
RELEASED_FLAGS = {
    "add": "--role --open --plan --replace --yes",
    "adopt": "--plan --options --as-found --back --program --spec --secrets --yes",
    "apply": "--spec --timeout --plan",
    "backup": "--now --unpack --download --json --secrets --forget-missing",
    "before-daemons": "--spec",
    "bootstrap": "--servers --program --open --plan --destroyed --yes --machines",
    "changes": "--node --since --json --cluster --like --digest --record-baseline --revert",
    "deploy": "--name --plan --timeout --prune --profile --env-file --json --print-fixes "
    "--switch-data --scale --file --pull --build --no-build",
    "diagnose": "--node --json --all --deep --like --only --list --explain --wait --timeout "
    "--fail-on --bundle --facts --with-logs",
    "drain": "--back --force --timeout",
    "exec": "--node --new --user --workdir --env --interactive --tty",
    "going-down": "--reboot",
    "help": "--all",
    "images-here": "--directories",
    "install": "--spec --secrets --no-start",
    "leave": "--spec --timeout --without-quorum --force --drop-swarm --yes",
    "logs": "--node --unit --since --lines --follow --tail",
    "move": "--plan --yes --directory --ask",
    "plan": "--spec --json",
    "ps": "--json --usage",
    "push": "--plan --upgrade --program --overwrite --without --timeout --force --public",
    "reboot": "--plan --force --timeout --yes",
    "recover": "--gone --rejoin --yes --plan",
    "remove": "--destroyed --plan --force --yes",
    "reset": "--force --drop-secrets --yes",
    "restart": "--plan --timeout",
    "restore": "--at --from --node --as --keep --empty --machines --rehearse --file --servers "
    "--program --open --plan --yes --list --json --backup-first --directory --ask --secrets "
    "--no-isolation --download --path",
    "rollback": "--list --to --plan --yes --timeout --switch-data",
    "run": "--spec",
    "seal": "--force",
    "secrets forget": "--yes",
    "secrets rotate": "--without",
    "self-test": "--json",
    "services": "--json",
    "status": "--node --cluster --wait --watch --timeout --json --steps",
    "timeline": "--cluster --boot --json --svg",
    "tunnel": "--local --node",
    "undeploy": "--volumes --plan --yes",
    "uninstall": "--without --plan --yes --force --without-keys",
    "update": "--plan --now --json --force",
    "user-data": "--role --merge --secrets --restore",
    "validate": "--cluster-file --machines --servers --json --try",
    "verify-image": "--root --json",
    "volumes-here": "--tidy",
    "wait-for-volumes": "--directory",
}


def test_released_flags_remain(parsers: dict[str, Parser]) -> None:
    for command, flags in RELEASED_FLAGS.items():
        assert set(flags.split()) <= parsers[command]._option_string_actions.keys(), command


@pytest.mark.parametrize(
    "words",
    [
        "update --check",
        "diagnose --wait=60",
        "backup demo --restore-object secret/db",
        "backup demo --bring-back secret/db",
        "backup demo --node worker1",
        "bootstrap demo machines.txt --restore demo.backup",
        "changes --take-back /etc/hosts",
        "changes --remember",
        "changes --sketch",
        "picture",
        "mend-rows",
    ],
)
def test_a_removed_spelling_is_an_error(words: str, capsys: Out) -> None:
    assert "--help" in error_line(words, capsys)


def test_only_an_unambiguous_abbreviation_works(capsys: Out) -> None:
    assert make_parser(["push"]).parse_args(["push", "demo", "--pl"]).plan
    assert "--plan, --program" in error_line("push demo --p", capsys)


def test_the_manual_page_and_the_completions_have_no_internal_commands() -> None:
    for name, text in shell_files.files().items():
        # A manual page escapes its hyphens, and fish has `-l record-baseline` for that option.
        words = set(re.findall(r"[\w-]+", text.replace("\\-", "-").replace(" -l ", " --")))
        assert words >= PUBLIC_COMMANDS.keys(), name
        assert words & INTERNAL_COMMANDS.keys() <= {"run"}, name  # which descriptions also say


def test_bash_completes_commands_options_and_directories(tmp_path: Path) -> None:
    (tmp_path / "demo").mkdir()
    (tmp_path / "demo.txt").touch()
    expected = {"boo": "bootstrap", "ru": "", "help pus": "push", "push --ov": "--overwrite"}
    expected["push de"] = "demo"
    lines = [completion.script("bash")]
    for typed in expected:
        lines.append(f"COMP_WORDS=(nodeagent {typed}) COMP_CWORD={len(typed.split())}")
        lines.append("_shtab_nodeagent; echo ${COMPREPLY[*]}")
    done = subprocess.run(
        ["bash"],
        input="\n".join(lines),
        cwd=tmp_path,
        env={"PATH": os.defpath},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.splitlines() == list(expected.values())


def test_the_help_of_uninstall_warns_of_the_loss_and_previews(parsers: dict[str, Parser]) -> None:
    uninstall = parsers["uninstall"]
    assert "Swarm" in PUBLIC_COMMANDS["uninstall"].about
    assert "secrets" in f"{uninstall.description}"
    assert uninstall.epilog == "example: nodeagent uninstall demo --plan"


def test_logs_follows_with_the_short_option() -> None:
    assert make_parser(["logs"]).parse_args(["logs", "demo", "-f"]).follow


@pytest.mark.parametrize("words", ["logs demo web -f", "logs demo -f web", "logs -f demo web"])
def test_logs_takes_a_name_before_or_after_its_options(words: str) -> None:
    assert make_parser(["logs"]).parse_args(words.split()).name == "web"


def test_a_task_of_docker_points_to_its_command(capsys: Out) -> None:
    assert "docker secret create NAME FILE" in error_line("secrets set password", capsys)
