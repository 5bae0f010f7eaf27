"""Writes docs/tested-versions.md for `make tried`: the systems, Engines and Consul versions."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Mapping

from nodeagent.spec.keys import NEW_CONSUL_IMAGE
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.host import LabError, run
from tests.lab.rig.lab import Machine

RESULTS = cluster.PROJECT / "docs/tried.json"
PAGE = cluster.PROJECT / "docs/tested-versions.md"
IS_WRITING = os.environ.get("NODEAGENT_TRIED") == "write"  # as in `make tried`
HEAD = (
    "# Tested versions\n\n"
    "The table shows which distributions and which versions of Docker and Consul nodeagent has "
    "been tested with, and when. In each test, a new machine became a ready node from its "
    "user-data alone, and then went through a change of Docker's options and a reboot.\n"
)
TAIL = (
    "`make tried` runs the tests and generates this page. [tried.json](tried.json) also records "
    "the commit that was tested."
)

#: By distribution and Engine, then by Consul's version: the day, a space, and the commit.
Table = Mapping[str, Mapping[str, str]]


def note(machine: Machine) -> None:
    """Put what this ready node runs into both files, in a run that is to write them.

    Raises `LabError` if the program has changes that are in no commit.
    """
    if not IS_WRITING:
        return
    git = ("git", "-C", cluster.PROJECT)
    if run(*git, "status", "--porcelain", "--", "nodeagent").stdout:
        raise LabError("nodeagent/ has changes that are in no commit: the table would name none")
    commit = run(*git, "rev-parse", "--short=7", "HEAD").stdout.strip()
    system = machine.sh('. /etc/os-release; echo "$PRETTY_NAME"')
    engine = machine.sh("docker version --format '{{.Server.Version}}'").partition("+")[0]
    consul = images.CONSUL_VERSION  # Consul's API leaves out a suffix such as -dev
    table = json.loads(RESULTS.read_text("utf-8")) if RESULTS.exists() else {}
    table.setdefault(f"{system}, Engine {engine}", {})[consul] = f"{time.strftime('%F')} {commit}"
    host.write_atomically(RESULTS, json.dumps(table, indent=1, sort_keys=True) + "\n")
    host.write_atomically(PAGE, page(table))


def page(table: Table) -> str:
    """The text of docs/tested-versions.md."""
    consuls = sorted({consul for row in table.values() for consul in row}, key=_numbers)
    headings = ["distribution", "Docker", *(f"Consul {consul}" for consul in consuls)]
    lines = [HEAD, f"| {' | '.join(headings)} |", "|" + "---|" * len(headings)]
    for row in sorted(table, key=lambda name: _numbers(name.partition(", Engine ")[2])):
        distribution, _, engine = row.partition(", Engine ")
        days = [table[row].get(consul, "").partition(" ")[0] for consul in consuls]
        cells = [f"passed on {day}" if day else "not tested" for day in days]
        lines.append(f"| {distribution} | {engine} | {' | '.join(cells)} |")
    newest = NEW_CONSUL_IMAGE.partition(":")[2]
    if newest not in consuls:
        why = "[why](faq.md#why-has-the-default-consul-version-not-been-tested)"
        lines.append(f"\nNew clusters run Consul {newest}, which has not been tested ({why}).")
    if not any(row.startswith("Ubuntu") for row in table):
        lines.append("\nUbuntu 22.04 and newer meet the requirements, but have not been tested.")
    return "\n".join([*lines, "", TAIL]) + "\n"


def _numbers(version: str) -> list[int]:
    """What versions are sorted by."""
    return [int(number) for number in re.findall(r"\d+", version)]
