"""Somebody who follows a page on the laptop, and a client that asks for its application."""

from __future__ import annotations

import contextlib
import re
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.rig.pages import Command, File
from tests.lab.standins.laptop import Laptop


class Reader:
    """Follows a page from its first line on, and compares what it shows with what is printed.

    The laptop reaches no package index, so the one-file program takes the place of `pipx install`.
    """

    def __init__(self, laptop: Laptop, steps: Iterable[Command | File], patience_s: float) -> None:
        self.laptop = laptop
        self.left = list(steps)
        self.patience_s = patience_s  # for what the page promises "some seconds later"

    def follow(self, before: str | None = None) -> None:
        """Go on until the next command with these words, or to the page's end."""
        while before is None or before not in self.left[0].text:
            step = self.left.pop(0)
            if isinstance(step, File):
                (self.laptop.home / step.name).write_text(step.text)
            else:
                self.type(step)
            if before is None and not self.left:
                return

    def type(self, command: Command) -> None:
        def prints_that() -> bool | Waiting:
            output, _, code = self.laptop.type(command.text).rpartition("exit ")
            missing = command.missing(output)
            has_succeeded = code == "0" and not missing
            return has_succeeded or Waiting(f"exit {code}, and not {missing}")

        if command.text == "pipx install .":
            (self.laptop.home / "bin/nodeagent").symlink_to(cluster.release())
        elif re.match(r"\w+=", command.text):
            self.laptop.assign(command.text)
        else:
            timeout_s = self.patience_s if command.text.startswith("curl http") else 0
            wait_until(prints_that, timeout_s, command.text, pause_s=1)


@contextlib.contextmanager
def asking(lab: Lab, address: str) -> Iterator[Counter[str]]:
    """Ask for the page again and again, each time once; gives how often each answer came."""
    answers: Counter[str] = Counter()
    has_ended = threading.Event()

    def ask() -> None:
        while not has_ended.wait(0.1):
            done = lab.run("curl", "-sSm", "20", f"http://{address}", check=False)
            if done.returncode:
                print(f"{datetime.now(timezone.utc):%T.%f} {address}: {done.stderr.strip()}")
            answers[(done.stdout + done.stderr).strip()] += 1

    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(ask)
        try:
            yield answers
        finally:
            has_ended.set()
    asked.result()
