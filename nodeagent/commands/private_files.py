"""Prepares the files into which a command is about to write keys or data."""

from __future__ import annotations

import logging
import os
import stat
import sys
from pathlib import Path

from nodeagent.core.errors import ModesIgnored

STANDARD_OUTPUT = Path("-")

log = logging.getLogger(__name__)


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


def print_keys(text: str) -> None:
    """Write keys to standard output; raises HostError if that is a file that cannot be private."""
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.standard_streams import output_file

    file = output_file()
    if file and LocalFiles().ignores_modes(file):
        raise ModesIgnored(file)
    keep_private(STANDARD_OUTPUT)
    sys.stdout.write(text)
    mode = os.fstat(sys.stdout.fileno()).st_mode
    if stat.S_ISREG(mode) and mode & 0o077:
        log.warning(
            "the output holds keys, and others can read that file (mode %o): chmod 600 it, "
            "and set umask 077 first the next time",
            stat.S_IMODE(mode),
        )
