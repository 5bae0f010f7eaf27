"""Where the owner of the machines types what a page says, outside the cluster's network."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.lab.rig import host
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab

#: For one command. `bootstrap` of a virtual machine on a busy box takes longest.
COMMAND_S = 1500
PRINT_S = 240  # for a line of a command in the background
#: The commands to whose question the owner answers yes, unless the text redirects their input.
ANSWERED = re.compile(r"\bnodeagent (add|adopt|bootstrap|move|remove|restore|undeploy|uninstall)\b")


@contextlib.contextmanager
def keyboard(text: str) -> Iterator[int]:
    """Yield standard input for a text: a terminal with one yes typed ahead, if it may ask."""
    if not ANSWERED.search(text) or "--yes" in text:
        yield subprocess.DEVNULL
        return
    ours, theirs = os.openpty()
    try:
        os.write(ours, b"y\n" + b"\x04" * 20)  # each later reader gets Ctrl-D, and does not hang
        yield theirs
    finally:
        os.close(ours)
        os.close(theirs)


@dataclass
class Laptop:
    """A shell in `home`, with the programs in its `bin`."""

    lab: Lab
    home: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    typed_before: str = ""  # what sets the shell's variables
    network: Path | None = None  # the file of its network namespace, if that is not the lab's

    def type(self, text: str) -> str:
        """Paste it into a shell; return what that printed, and at the end `exit CODE`."""
        path = f"{self.home}/bin:{os.environ['PATH']}"
        nsenter = ("nsenter", f"--net={self.network or self.lab.netns_path}", "--")
        enter = host.into_groups(self.lab.make_service_groups(), *nsenter)
        with keyboard(text) as stdin:
            done = subprocess.run(
                [*enter, "bash", "-c", self.typed_before + text],
                env={**os.environ, **self.environment, "PATH": path, "COLUMNS": "80"},
                cwd=self.home,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=COMMAND_S,
                check=False,
            )
        said = done.stdout
        if stdin != subprocess.DEVNULL:
            said = said.replace("[y/N] ", "[y/N] y\n")  # the terminal's echo
        print(f"$ {text.strip()}\n{said}")
        return f"{said}exit {done.returncode}"

    def must(self, text: str) -> str:
        """As `type`, for what must succeed."""
        said = self.type(text)
        assert said.endswith("exit 0"), said
        return said

    def assign(self, text: str) -> None:
        """Type assignments to variables, and keep their values for all later commands."""
        names = " ".join(re.findall(r"(?:^|\s)(\w+)=", text))
        said = self.must(f"{text}\ndeclare -p {names}")
        self.typed_before += "".join(re.findall(r"^declare .*\n", said, re.MULTILINE))


@dataclass
class Background:
    """A command in a second terminal."""

    laptop: Laptop
    name: str

    @classmethod
    def start(cls, laptop: Laptop, name: str, command: str) -> Background:
        job = f"trap : INT; {command} >{name}.out 2>{name}.err; echo $? >{name}.code"
        laptop.must(f"set -m; : >{name}.out; ({job}) >/dev/null 2>&1 & echo $! >{name}.pid")
        return cls(laptop, name)

    def read(self, suffix: str = "out") -> str:
        file = self.laptop.home / f"{self.name}.{suffix}"
        return file.read_text() if file.exists() else ""

    def wait_for(self, pattern: str, suffix: str = "out") -> None:
        def has_printed() -> bool | Waiting:
            return bool(re.search(pattern, self.read(suffix))) or Waiting(self.read("err"))

        wait_until(has_printed, PRINT_S, f"{self.name} to print {pattern}", pause_s=0.5)

    def interrupt(self) -> None:
        self.laptop.type(f"test -e {self.name}.code || kill -INT -- -$(cat {self.name}.pid)")
        self.wait_for(r"\d", "code")
