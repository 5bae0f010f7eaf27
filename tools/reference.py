"""docs/spec.md and docs/commands.md: what stands below MARK is made from the program itself."""

from __future__ import annotations

import argparse
import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from nodeagent import cli
from nodeagent.spec import spec

DOCS = Path(__file__).parents[1] / "docs"
MARK = "<!-- The rest is made from the program by `make reference`. -->\n"


def parsers(
    parser: argparse.ArgumentParser | None = None, words: str = ""
) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Every verb with its parser: `secrets`, `secrets new`, …"""
    for action in (parser or cli.make_parser())._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, added in action.choices.items():
                yield words + name, added
                yield from parsers(added, f"{words}{name} ")


def commands() -> str:
    """A row for each verb that people type, and the names of the others."""
    rows = ["| verb | what it does, with an example |", "|---|---|"]
    not_typed = []
    for verb, parser in parsers():
        if f"{parser.description}".endswith((" runs it.", " starts it.")):
            not_typed.append(f"`{verb}`")
        elif not list(parsers(parser)):  # `secrets` has its rows by `secrets new` and so on
            example = f"{parser.epilog}".removeprefix("example: ")
            rows.append(f"| `{verb}` | {parser.description} <br>`{example}` |")
    others = f"Only the agent and systemd run {', '.join(not_typed)}."
    return "\n\n".join(("## All verbs", "\n".join(rows), others))


def keys(section: type = spec.Spec, words: str = "") -> str:
    """The table of a section's keys, and after it those of the sections in it."""
    rows = ["| key | what it says | what it may be |", "|---|---|---|"]
    below = []
    for field in dataclasses.fields(section):
        kind, doc, default = field.metadata["kind"], field.metadata["doc"], field.default
        if isinstance(kind, type):
            name = words + field.name
            below.append(f"\n## {name}\n\n{doc[0].upper()}{doc[1:]}.\n\n{keys(kind, f'{name}.')}")
            continue
        may_be = kind.expected
        if default not in (dataclasses.MISSING, None, ()):
            shown = default if isinstance(default, str) else json.dumps(default)
            may_be += f"; default `{shown}`"
        needed = " (needed)" if default is dataclasses.MISSING else ""
        rows.append(f"| `{field.name}`{needed} | {doc} | {may_be} |")
    return "\n".join((*rows, *below))


PAGES: Mapping[str, Callable[[], str]] = {"commands.md": commands, "spec.md": keys}


def page(name: str) -> str:
    """The whole page: its own words, then what is made."""
    words, mark, _ = (DOCS / name).read_text("utf-8").partition(MARK)
    return f"{words}{mark}\n{PAGES[name]()}\n"


if __name__ == "__main__":
    for name in PAGES:
        (DOCS / name).write_text(page(name), "utf-8")
