"""Writes the table of docs/tested-versions.md, for `make tried` and `make tried-gate`."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.lab.bench import page_tables
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.host import LabError, run
from tests.lab.rig.lab import Machine

#: By distribution and Engine, then by Consul's version: the day and the commit.
RESULTS = Path(__file__).with_name("tried.json")
GATE_RESULTS = Path(__file__).with_name("tried-gate.json")
PAGE = cluster.PROJECT / "docs/tested-versions.md"
IS_WRITING = os.environ.get("NODEAGENT_TRIED") == "write"  # as in `make tried`
HAS_GATE_PASSED = os.environ.get("NODEAGENT_TRIED") == "gate"  # as in `make tried-gate`


def note(machine: Machine) -> None:
    """Record what this ready node runs, and write the page, in a run that is to write it.

    Raises `LabError` if the program has changes that are in no commit.
    """
    if not IS_WRITING:
        return
    system = machine.sh('. /etc/os-release; echo "$PRETTY_NAME"')
    engine = _engine_version(machine)
    consul = images.CONSUL_VERSION  # Consul's API leaves out a suffix such as -dev
    table = _load(RESULTS)
    table.setdefault(f"{system}, Engine {engine}", {})[consul] = _day_and_commit()
    _save(RESULTS, table)


def note_gate(machine: Machine) -> None:
    """Like `note`, in a run that follows a gate which has passed on the same programs."""
    if not HAS_GATE_PASSED:
        return
    versions = f"{_engine_version(machine)} | {image_store(machine)} | {images.CONSUL_VERSION}"
    _save(GATE_RESULTS, {**_load(GATE_RESULTS), versions: _day_and_commit()})


def image_store(machine: Machine) -> str:
    """Return where a machine's Engine keeps images: `containerd` or `classic`."""
    status = machine.sh("docker info --format '{{.DriverStatus}}'")
    return "containerd" if "io.containerd.snapshotter" in status else "classic"


def page() -> str:
    """The text of docs/tested-versions.md, for the recorded results."""
    rows = []
    for name, consuls in _load(RESULTS).items():
        system, _, engine = name.replace("GNU/Linux ", "").partition(", Engine ")
        rows.append((system, engine, ", ".join(sorted(consuls, key=_numbers)), "a node"))
    for name in _load(GATE_RESULTS):
        engine, store, consul = name.split(" | ")
        rows.append(("Debian 13 (trixie)", f"{engine}, {store} store", consul, "the whole suite"))
    rows.sort(key=lambda row: _numbers(row[1]))
    table = page_tables.markdown(("distribution", "Docker", "Consul", "test"), rows)
    return page_tables.replaced(PAGE.read_text("utf-8"), "versions", table)


def _engine_version(machine: Machine) -> str:
    return machine.sh("docker version --format '{{.Server.Version}}'").partition("+")[0]


def _day_and_commit() -> str:
    git = ("git", "-C", cluster.PROJECT)
    if run(*git, "status", "--porcelain", "--", "nodeagent").stdout:
        raise LabError("nodeagent/ has changes that are in no commit: the table would name none")
    commit = run(*git, "rev-parse", "--short=7", "HEAD").stdout.strip()
    return f"{time.strftime('%F')} {commit}"


def _load(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_text("utf-8"))) if path.exists() else {}


def _save(path: Path, results: Mapping[str, object]) -> None:
    host.write_atomically(path, json.dumps(results, indent=1, sort_keys=True) + "\n")
    host.write_atomically(PAGE, page())


def _numbers(version: str) -> list[int]:
    """What versions are sorted by."""
    return [int(number) for number in re.findall(r"\d+", version)]
