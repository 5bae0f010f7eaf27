"""Generates the parts of spec.md, commands.md and compose.md between BEGIN and END."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from nodeagent.commands.command_table import COMMANDS, GROUPS, INTERNAL_COMMANDS, PUBLIC_COMMANDS
from nodeagent.commands.parser import Parser, make_parser
from nodeagent.laptop.deploy.translate.keys import KEYS, Outcome, Rule
from nodeagent.spec import spec

DOCS = Path(__file__).parents[1] / "docs"
BEGIN = "<!-- Generated from the program by `make reference`. Do not edit. -->\n"
END = "<!-- End of the generated part. -->\n"

COMPUTER = "On your computer only, over SSH"
BOTH = "On your computer or on a node"
NODE = "On a node only, or on a machine that is to become a node or an image"
ANYWHERE = "Anywhere, with local files"
#: The commands whose place does not follow from their arguments or from the command table.
SPECIAL_PLACES = {
    "bootstrap": COMPUTER,
    "adopt": BOTH,
    "move": BOTH,
    "user-data": ANYWHERE,
    "secrets new": ANYWHERE,
}
PLACES_NOTE = (
    "Most commands need root on a node. `user-data` works anywhere if you give it a cluster "
    "file, and `backup FILE --secrets FILE` works anywhere too."
)
SAFETY_OPTIONS = {
    "--plan": "Show what would be done, without changing anything.",
    "--yes": "Do not ask for confirmation. Without it, these commands ask on a terminal "
    "before a disruptive or irreversible change.",
}
#: The headings of docs/compose.md, with the top-level keys that belong to each.
COMPOSE_PARTS = {
    "Top-level keys": ("", "include"),
    "Keys of a service": ("services",),
    "Keys of networks, volumes, configs and secrets": ("networks", "volumes", "configs", "secrets"),
}


def parsers(parser: Parser | None = None, words: str = "") -> Iterator[tuple[str, Parser]]:
    """Yield every command with its parser: `secrets`, `secrets new`, …"""
    for name, command_parser in (parser or make_parser()).command_parsers.items():
        yield words + name, command_parser
        yield from parsers(command_parser, f"{words}{name} ")


def public_parsers(names: Iterable[str]) -> dict[str, Parser]:
    """Return the parsers of these commands, or of their subcommands if they have any."""
    command_parsers = make_parser().command_parsers
    found: dict[str, Parser] = {}
    for name in names:
        parser = command_parsers[name]
        found |= dict(parsers(parser, f"{name} ")) or {name: parser}
    return found


def commands() -> str:
    return "\n\n".join((all_commands(), places(), previews_and_confirmations()))


def all_commands() -> str:
    """Return a table for each group of `nodeagent help --all`, and the internal commands."""
    sections = ["## All commands"]
    for title, group in GROUPS.items():
        rows = ["| Command | Description and example |", "|---|---|"]
        rows += [command_row(words, parser) for words, parser in public_parsers(group).items()]
        sections += [f"### {title.capitalize()}", "\n".join(rows)]
    internal = f"These commands are run by nodeagent and systemd: {listed(INTERNAL_COMMANDS)}."
    return "\n\n".join((*sections, "### Internal commands", internal))


def place(words: str, parser: Parser) -> str:
    """Return where a command runs."""
    command = COMMANDS[words.split()[0]]
    if words in SPECIAL_PLACES:
        return SPECIAL_PLACES[words]
    if command.takes_cluster:
        return BOTH
    if parser.finds_cluster or "CLUSTER" in parser.required_operands:
        return COMPUTER
    return NODE if command.with_cluster == "refused" else ANYWHERE


def places() -> str:
    all_parsers = public_parsers(PUBLIC_COMMANDS)
    rows = ["| Where | Commands |", "|---|---|"]
    for where in (COMPUTER, BOTH, NODE, ANYWHERE):
        names = [words for words, parser in all_parsers.items() if place(words, parser) == where]
        rows.append(f"| {where} | {listed(names)} |")
    return "\n".join(("## Where each command runs", "", *rows, "", PLACES_NOTE))


def previews_and_confirmations() -> str:
    all_parsers = public_parsers(PUBLIC_COMMANDS)
    rows = ["| Option | Meaning | Commands |", "|---|---|---|"]
    for option, meaning in SAFETY_OPTIONS.items():
        names = [
            words for words, each in all_parsers.items() if option in each._option_string_actions
        ]
        rows.append(f"| `{option}` | {meaning} | {listed(names)} |")
    return "\n".join(("## Dry runs and confirmations", "", *rows))


def listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def command_row(words: str, parser: Parser) -> str:
    """Return a command's row, with the first paragraph of its description."""
    description = " ".join(f"{parser.description}".partition("\n\n")[0].split())
    example = f"{parser.epilog}".removeprefix("example: ")
    return f"| `{words}` | {description} <br>`{example}` |"


def keys(section: type = spec.Spec, words: str = "") -> str:
    """Return the table of a section's keys, followed by the tables of its subsections."""
    rows = ["| Key | Description | Allowed values |", "|---|---|---|"]
    below = []
    for field in dataclasses.fields(section):
        kind, doc = field.metadata["kind"], field.metadata["doc"]
        default = field.metadata["documented_default"]
        if isinstance(kind, type):
            name = words + field.name
            below.append(f"\n## {name}\n\n{doc[0].upper()}{doc[1:]}.\n\n{keys(kind, f'{name}.')}")
            continue
        allowed = kind.expected
        if default not in (dataclasses.MISSING, None, ()):
            shown = default if isinstance(default, str) else json.dumps(default)
            allowed += f"; default `{shown}`"
        required = " (required)" if default is dataclasses.MISSING else ""
        rows.append(f"| `{field.name}`{required} | {doc[0].upper()}{doc[1:]}. | {allowed} |")
    return "\n".join((*rows, *below))


def compose_keys() -> str:
    """Return a table for each part of a Compose file. Keys with the same rule share a row."""
    tables = []
    for title, prefixes in COMPOSE_PARTS.items():
        rows = [f"### {title}\n", "| key | outcome | details |", "|---|---|---|"]
        for pattern, rules in KEYS.items():
            if pattern.partition(".")[0] in prefixes:
                rows += compose_rows(pattern.removeprefix("services.*").replace(".*", ""), rules)
        tables.append("\n".join(rows))
    return "\n\n".join(tables)


def compose_rows(parent: str, rules: Mapping[str, Rule]) -> Iterator[str]:
    below = f"below `{parent.lstrip('.')}`: " if parent else ""
    for rule in sorted(
        dict.fromkeys(rules.values()), key=lambda it: list(Outcome).index(it.outcome)
    ):
        names = ", ".join(f"`{key}`" for key in sorted(rules) if rules[key] == rule)
        details = " ".join(
            f"{text[0].upper()}{text[1:]}." for text in (rule.text, rule.fix) if text
        )
        yield f"| {below}{names} | {rule.outcome.value} | {details} |"


PAGES: Mapping[str, Callable[[], str]] = {
    "commands.md": commands,
    "compose.md": compose_keys,
    "spec.md": keys,
}


def page(name: str) -> str:
    """Return the whole page: its handwritten text, with the generated part brought up to date."""
    before, _, rest = (DOCS / name).read_text("utf-8").partition(BEGIN)
    _, _, after = rest.partition(END)
    return f"{before}{BEGIN}\n{PAGES[name]()}\n\n{END}{after}"


if __name__ == "__main__":
    for name in PAGES:
        (DOCS / name).write_text(page(name), "utf-8")
