"""What the pages of docs/ print, for tests that type it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"


def printed(page: str, words: str, changes: Mapping[str, str] | None = None) -> str:
    """The one block or span of code with these words, with a reader's own names and addresses."""
    text = (DOCS / page).read_text("utf-8")
    pieces = {block or span for block, span in re.findall(r"```\w*\n(.*?)```|`(.*?)`", text, re.S)}
    [code] = [piece for piece in pieces if words in piece]
    for old, new in (changes or {}).items():
        assert old in code, old
        code = code.replace(old, new)
    return str(code).replace("sudo ", "")  # the lab's machines have none, and root types


@dataclass(frozen=True)
class Command:
    """What a page has somebody type, with the lines that it shows below that."""

    text: str
    shown: tuple[str, ...] = ()  # `…` stands for any text, and alone for any lines

    def missing(self, output: str) -> list[str]:
        """The lines that the page shows and the command has not printed, in whatever order."""
        lines = [" ".join(line.split()) for line in output.splitlines()]
        missing = []
        for shown in self.shown:
            pattern = ".*".join(map(re.escape, " ".join(shown.split()).split("…")))
            if not any(re.fullmatch(pattern, line) for line in lines):
                missing.append(shown)
        return missing


@dataclass(frozen=True)
class File:
    """What a page has somebody save; its first line is a comment with its name."""

    name: str
    text: str


def steps(page: Path, without: Iterable[str] = ()) -> list[Command | File]:
    """All that a page has somebody type or save, in its order, except in the sections `without`."""
    text = page.read_text("utf-8")
    for heading in without:
        start = text.index(f"\n{heading}\n")
        text = text[:start] + text[text.index("\n## ", start + 1) :]
    found: list[Command | File] = []
    for language, code in re.findall(r"```(\w+)\n(.*?)```", text, re.DOTALL):
        if language == "console":
            found += commands(code)
        elif language != "text" or code.startswith("# "):  # other text is only an example
            found.append(File(code.partition("\n")[0].removeprefix("# "), code))
    return found


def readme_steps() -> list[Command | File]:
    """The README's steps for a cluster, without those that need storage for backups."""
    return steps(DOCS.parent / "README.md", ("## Try it and test it", "## Turn on backups"))


def commands(code: str) -> list[Command]:
    """The commands in a block of code. Where it has prompts, the other lines are output."""
    lines = re.split(r"(?<![\\|])\n", code.rstrip("\n"))
    if not code.startswith("$ "):
        return [Command(line) for line in lines]
    found: list[Command] = []
    for line in lines:
        if line.startswith("$ "):
            found.append(Command(line.removeprefix("$ ")))
        else:
            found[-1] = Command(found[-1].text, (*found[-1].shown, line))
    return found


NAMES = ("server1", "server2", "server3", "worker1")
