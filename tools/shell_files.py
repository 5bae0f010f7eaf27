"""Generates nodeagent/data/shell/ from the parser: the completion scripts and the man page."""

from __future__ import annotations

from pathlib import Path

from argparse_manpage.manpage import Manpage

from nodeagent import __version__
from nodeagent.commands import completion
from nodeagent.commands.command_table import PUBLIC_COMMANDS
from nodeagent.commands.parser import EXIT_CODES, INTRODUCTION, SUMMARY, make_parser
from nodeagent.core import paths
from nodeagent.machine.linux.files import LocalFiles
from tools.reference import parsers

HERE = Path(__file__).parents[1] / "nodeagent/data/shell"
COMPLETIONS = {"nodeagent": "bash", "_nodeagent": "zsh", "nodeagent.fish": "fish"}


def manual() -> str:
    parser = make_parser()
    parser.description = f"{SUMMARY} {INTRODUCTION}"
    page = Manpage(parser)
    page.description = "create and manage a Docker Swarm cluster"
    page.source, page.manual = f"nodeagent {__version__}", "nodeagent"
    codes = f"{EXIT_CODES}\n\nThe consul command returns Consul's exit code."
    typed = [
        (command.epilog or "").removeprefix("example: ")
        for words, command in parsers(parser)
        if words.split()[0] in PUBLIC_COMMANDS
    ]
    files = f"{paths.SPEC}\n    the spec\n{paths.SECRETS}\n    the keys, readable only by root"
    sections = {"exit status": codes, "files": files, "examples": "\n".join(dict.fromkeys(typed))}
    for name, text in sections.items():
        shown = text.replace("\\", "\\e").replace("-", "\\-")
        page.add_section(name, ">", f".nf\n{shown}\n.fi")
    return str(page)


def files() -> dict[str, str]:
    made = {name: completion.script(shell) for name, shell in COMPLETIONS.items()}
    return {**made, "nodeagent.1": manual()}


def write() -> None:
    for name, text in files().items():
        LocalFiles().write(HERE / name, text, 0o644)


if __name__ == "__main__":
    write()
