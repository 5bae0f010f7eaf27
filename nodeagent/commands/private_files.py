"""Prepares the files into which a command is about to write keys or data."""

from __future__ import annotations

from pathlib import Path

STANDARD_OUTPUT = Path("-")


def keep_private(*paths: Path) -> None:
    """Keep these files out of git and images; raises HostError.

    `-` stands for the file to which the shell has redirected standard output, if there is one.
    """
    from nodeagent.commands.messages import say_on_stderr
    from nodeagent.laptop.ignore_files import keep_out, with_temporary
    from nodeagent.laptop.ignore_patterns import Private
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.standard_streams import output_file

    private: list[Private] = []
    for path in paths:
        if path != STANDARD_OUTPUT:
            private += with_temporary(path)
        elif file := output_file():
            private.append(file)
    subject = ", ".join(path.name for path in private if isinstance(path, Path))
    keep_out(LocalFiles(), subject, private, say_on_stderr)
