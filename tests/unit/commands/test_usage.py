"""What makes the command line learnable: help, suggestions, completion, and consistent flags."""

from __future__ import annotations

import argparse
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
        ("mend-rows", "repair-fdb"),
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
        ("secrets rotate gosip", "gossip"),
        ("status --wiat", "--wait"),
        ("apply --timout=5", "--timeout"),
        ("status -json", "--json"),
        ("push demo --dry-run", "--plan"),
        ("push demo --overwite", "--overwrite"),
        ("frobnicate", None),
        ("restart", None),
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
        ("status --frob", "there is no option --frob; see nodeagent status --help"),
    ],
)
def test_a_mistake_names_what_to_type(words: str, expected: str, capsys: Out) -> None:
    assert expected in error_line(words, capsys)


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


#: Released spellings whose value differs from that of the same flag in other commands.
OTHER_KINDS_OF_VALUE = {
    ("diagnose", "--wait"),  # `--wait S`, for `--wait --timeout S`
}


def test_a_flag_takes_the_same_kind_of_value_in_every_command(parsers: dict[str, Parser]) -> None:
    """The kind is what the help shows: nothing for a switch, else FILE, S, NODE and so on."""
    kinds: dict[str, dict[str, object]] = defaultdict(dict)
    for command, parser in parsers.items():
        for flag, action in parser._option_string_actions.items():
            if (command, flag) not in OTHER_KINDS_OF_VALUE:
                kinds[flag][command] = "switch" if action.nargs == 0 else action.metavar or "value"
    assert len(kinds["--timeout"]) > 1
    mixed = {
        flag: by_command for flag, by_command in kinds.items() if len(set(by_command.values())) > 1
    }
    assert mixed == {}


#: The flags of release 0.2.0, besides --help.
RELEASED_FLAGS = {
    "adopt": "--plan --options --as-found --back --program --spec --secrets",
    "apply": "--spec --timeout",
    "backup": "--now --bring-back --unpack --json --secrets",
    "before-daemons": "--spec",
    "bootstrap": "--servers --program --open --restore",
    "changes": "--since --json --cluster --like --sketch --remember --take-back",
    "diagnose": "--json --all --deep --like --only --list --explain --wait --fail-on --bundle "
    "--facts",
    "drain": "--back --force --timeout",
    "going-down": "--reboot",
    "install": "--spec --secrets --no-start",
    "leave": "--spec --timeout --without-quorum",
    "plan": "--spec --json",
    "recover": "--gone --rejoin --yes",
    "reset": "--force --drop-secrets",
    "run": "--spec",
    "seal": "--force",
    "secrets rotate": "--without",
    "services": "--json",
    "status": "--cluster --wait --watch --timeout --json",
    "timeline": "--cluster --boot --json --svg",
    "update": "--check --now --json",
    "user-data": "--role --secrets --restore",
    "validate": "--cluster --json --try",
    "verify-image": "--root --json",
}
#: Those that release 0.3.0 has added.
ADDED_FLAGS = {
    "add": "--role --open --plan --replace --yes",
    "adopt": "--yes",
    "apply": "--plan",
    "backup": "--restore-object --download --node --from --at",
    "bootstrap": "--plan --destroyed",
    "changes": "--node --digest --record-baseline --revert",
    "diagnose": "--node --timeout --with-logs",
    "leave": "--force",
    "logs": "--node --unit --since --lines --follow",
    "push": "--plan --upgrade --program --overwrite --without --timeout --force",
    "recover": "--plan",
    "remove": "--destroyed --plan --force --yes",
    "reset": "--yes",
    "secrets forget": "--yes",
    "status": "--node --steps",
    "uninstall": "--without --plan --yes --force",
    "update": "--plan --force",
    "user-data": "--merge",
    "validate": "--cluster-file --machines --servers",
    "volumes-here": "--tidy",
}
#: Those that release 0.4.0 has added, all to commands that had none.
FLAGS_OF_0_4 = {
    "exec": "--node",
    "help": "--all",
    "reboot": "--plan --force --timeout --yes",
    "restore": "--at --from --node --as --keep --empty --machines --rehearse --file --servers "
    "--program --open --plan --yes --list --json --directory --ask",
    "wait-for-volumes": "--directory",
}
#: All flags of the commands to which release 0.5.0 has added some.
FLAGS_OF_0_5 = {
    "bootstrap": "--servers --program --open --restore --plan --destroyed --yes --machines",
    "deploy": "--name --plan --timeout",
    "move": "--plan --yes --directory --ask",
    "uninstall": "--without --plan --yes --force --without-keys",
}
#: All flags of the commands to which release 0.6.0 has added some.
FLAGS_OF_0_6 = {
    "deploy": "--name --plan --timeout --prune --profile --env-file --json --print-fixes",
    "ps": "--json",
    "restore": f"{FLAGS_OF_0_4['restore']} --backup-first",
    "rollback": "--list --to --plan --yes --timeout",
    "self-test": "--json",
    "tunnel": "--local --node",
    "undeploy": "--verbose --volumes --plan --yes",
}


def action_of(parser: Parser, typed: str) -> argparse.Action:
    word = parser._with_current_name(typed)
    if word in parser._option_string_actions:
        return parser._option_string_actions[word]
    [(action, *_)] = parser._get_option_tuples(word)
    assert isinstance(action, argparse.Action)
    return action


@pytest.mark.parametrize(
    ("command", "released"),
    [
        *RELEASED_FLAGS.items(),
        *(
            (command, f"{RELEASED_FLAGS.get(command, '')} {added}")
            for command, added in ADDED_FLAGS.items()
        ),
        *FLAGS_OF_0_4.items(),
        *FLAGS_OF_0_5.items(),
        *FLAGS_OF_0_6.items(),
    ],
)
def test_released_flags_keep_their_abbreviations(
    command: str, released: str, parsers: dict[str, Parser]
) -> None:
    flags = ["--help", *released.split()]
    for flag in flags:
        for length in range(len("--x"), len(flag) + 1):
            typed = flag[:length]
            if [other for other in flags if other.startswith(typed)] == [flag]:
                is_same = action_of(parsers[command], typed) is action_of(parsers[command], flag)
                assert is_same, f"{typed} meant {flag}: add new options after the released ones"


def test_an_ambiguous_abbreviation_goes_to_the_first_option() -> None:
    parser = Parser()
    parser.add_argument("--program")
    parser.add_argument("--plan", action="store_true")
    assert vars(parser.parse_args(["--p", "file", "--pl"])) == {"program": "file", "plan": True}
    assert parser.parse_args(["--p=file"]).program == "file"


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


@pytest.mark.parametrize(
    ("words", "docker_command"),
    [
        ("scale demo web=3", "docker service scale SERVICE=N"),
        ("secrets set password", "docker secret create NAME FILE"),
    ],
)
def test_a_task_of_docker_points_to_its_command(
    words: str, docker_command: str, capsys: Out
) -> None:
    assert docker_command in error_line(words, capsys)
