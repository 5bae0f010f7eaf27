"""What the pages of docs/ print, for tests that type it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
README = "../README.md"


def text_of(page: str) -> str:
    """A page, or with `PAGE#ANCHOR` that section with its subsections."""
    name, _, anchor = page.partition("#")
    text = (DOCS / name).read_text("utf-8")
    if not anchor:
        return text
    for heading in re.finditer(r"^(##+) (.*)", text, re.MULTILINE):
        if anchor_of(heading[2]) == anchor:
            return re.split(rf"\n#{{2,{len(heading[1])}}} ", text[heading.start() :])[0]
    raise LookupError(page)


def anchor_of(title: str) -> str:
    """What GitHub and Sphinx call a heading."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def printed(page: str, words: str, changes: Mapping[str, str] | None = None) -> str:
    """The one block or span of code with these words, with a reader's own names and addresses."""
    found = re.findall(r"```\w*\n(.*?)```|`(.*?)`", text_of(page), re.DOTALL)
    pieces = {block or span for block, span in found}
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


def steps(*sections: str) -> list[Command | File]:
    """All that these pages or sections have somebody type or save, in their order."""
    text = "\n".join(map(text_of, sections))
    found: list[Command | File] = []
    for language, code in re.findall(r"```(\w+)\n(.*?)```", text, re.DOTALL):
        if language == "console":
            found += commands(code)
        elif language != "text" or code.startswith("# "):  # other text is only an example
            found.append(File(code.partition("\n")[0].removeprefix("# "), code))
    return found


def readme_steps() -> list[Command | File]:
    """The README's steps over SSH, and then the manual's first step to uninstall."""
    sections = ("install", "or-create-it-over-ssh", "deploy-an-application", "manage-the-cluster")
    uninstall = commands(printed("nodes.md#uninstall", "--plan"))
    return [*steps(*(f"{README}#{each}" for each in sections)), *uninstall]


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
