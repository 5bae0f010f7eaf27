"""docs/spec.md and docs/commands.md: what stands below MARK is made from the program itself."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from nodeagent.commands.command_table import GROUPS, INTERNAL_COMMANDS
from nodeagent.commands.parser import Parser, make_parser
from nodeagent.spec import spec

DOCS = Path(__file__).parents[1] / "docs"
MARK = "<!-- The rest is made from the program by `make reference`. -->\n"


def parsers(parser: Parser | None = None, words: str = "") -> Iterator[tuple[str, Parser]]:
    """Every command with its parser: `secrets`, `secrets new`, …"""
    for name, command_parser in (parser or make_parser()).command_parsers().items():
        yield words + name, command_parser
        yield from parsers(command_parser, f"{words}{name} ")


def commands() -> str:
    """A table for each group of `nodeagent help --all`, and the names of the internal commands."""
    command_parsers = make_parser().command_parsers()
    sections = ["## All commands"]
    for title, commands in GROUPS.items():
        rows = ["| command | what it does, with an example |", "|---|---|"]
        for name in commands:
            subcommands = dict(parsers(command_parsers[name], f"{name} "))
            shown_commands = subcommands or {name: command_parsers[name]}
            rows += [command_row(words, parser) for words, parser in shown_commands.items()]
        sections += [f"### {title.capitalize()}", "\n".join(rows)]
    internal_names = ", ".join(f"`{name}`" for name in INTERNAL_COMMANDS)
    sections += ["### Internal commands", f"Only the agent and systemd run {internal_names}."]
    return "\n\n".join(sections)


def command_row(words: str, parser: Parser) -> str:
    """A command's row, with the first paragraph of its description."""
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


PAGES: Mapping[str, Callable[[], str]] = {"commands.md": commands, "spec.md": keys}


def page(name: str) -> str:
    """The whole page: its own words, then what is made."""
    words, mark, _ = (DOCS / name).read_text("utf-8").partition(MARK)
    return f"{words}{mark}\n{PAGES[name]()}\n"


if __name__ == "__main__":
    for name in PAGES:
        (DOCS / name).write_text(page(name), "utf-8")
