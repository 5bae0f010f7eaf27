"""Generates docs/diagnose/README.md: every check of `diagnose`, with a link to its page."""

from __future__ import annotations

from itertools import groupby
from pathlib import Path

from nodeagent.diagnose.checks import CHECKS

FILE = Path(__file__).parents[1] / "docs" / "diagnose" / "README.md"
INTRODUCTION = (
    "Each finding of `diagnose` shows the name of its check, the cause, and usually a command that "
    "fixes it. The check's page explains why the finding matters; on a node, `nodeagent diagnose "
    "--explain ID` prints that page. `nodeagent diagnose --list` describes each check in one "
    "line.\n\n"
    "The layers are ordered from cause to effect: a fault in one layer can cause faults in the "
    "layers listed after it."
)
SUBJECTS = {  # by layer
    "run": "Whether `diagnose` has what it needs",
    "host": "The machine's disks, memory, clock, identity, kernel and network",
    "cloud-init": "Whether the user-data arrived and ran",
    "unit": "Whether systemd runs the node's services",
    "consul": "Consul on this node, then its cluster",
    "engine": "The Docker Engine: `daemon.json`, its data, its socket, and its networking",
    "swarm": "This node's Swarm membership, overlay networks, and backups",
    "agent": "nodeagent itself",
    "use": "Whether containers and services work",
}


def page() -> str:
    """Return the list of checks by layer, with causes before their consequences."""
    paragraphs = ["# What nodeagent diagnose checks", INTRODUCTION]
    for layer, checks in groupby(CHECKS, lambda check: check.layer):
        links = ",\n".join(f"[{check.id}]({check.id}.md)" for check in checks)
        paragraphs += [f"## {layer}", f"{SUBJECTS[layer]}.", links]
    return "\n\n".join(paragraphs) + "\n"


if __name__ == "__main__":
    FILE.write_text(page(), "utf-8")
