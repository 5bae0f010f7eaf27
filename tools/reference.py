"""docs/spec.md and docs/commands.md: what stands below MARK is made from the program itself."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from nodeagent.commands.parser import Parser, make_parser
from nodeagent.commands.verbs import GROUPS, INTERNAL_VERBS
from nodeagent.spec import spec

DOCS = Path(__file__).parents[1] / "docs"
MARK = "<!-- The rest is made from the program by `make reference`. -->\n"


def parsers(parser: Parser | None = None, words: str = "") -> Iterator[tuple[str, Parser]]:
    """Every verb with its parser: `secrets`, `secrets new`, …"""
    for name, verb_parser in (parser or make_parser()).verb_parsers().items():
        yield words + name, verb_parser
        yield from parsers(verb_parser, f"{words}{name} ")


def commands() -> str:
    """A table for each group of `nodeagent help --all`, and the names of the internal verbs."""
    verb_parsers = make_parser().verb_parsers()
    sections = ["## All verbs"]
    for title, verbs in GROUPS.items():
        rows = ["| verb | what it does, with an example |", "|---|---|"]
        for name in verbs:
            sub_verbs = dict(parsers(verb_parsers[name], f"{name} "))
            shown_verbs = sub_verbs or {name: verb_parsers[name]}
            rows += [verb_row(words, parser) for words, parser in shown_verbs.items()]
        sections += [f"### {title.capitalize()}", "\n".join(rows)]
    internal_names = ", ".join(f"`{name}`" for name in INTERNAL_VERBS)
    sections += ["### Internal verbs", f"Only the agent and systemd run {internal_names}."]
    return "\n\n".join(sections)


def verb_row(words: str, parser: Parser) -> str:
    """A verb's row, with the first paragraph of its description."""
    description = " ".join(f"{parser.description}".partition("\n\n")[0].split())
    example = f"{parser.epilog}".removeprefix("example: ")
    return f"| `{words}` | {description} <br>`{example}` |"


def keys(section: type = spec.Spec, words: str = "") -> str:
    """The table of a section's keys, and after it those of the sections in it."""
    rows = ["| key | what it says | what it may be |", "|---|---|---|"]
    below = []
    for field in dataclasses.fields(section):
        kind, doc = field.metadata["kind"], field.metadata["doc"]
        default = field.metadata["documented_default"]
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
