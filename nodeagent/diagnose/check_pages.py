"""Lists the checks, and reads their pages, for `diagnose --list` and `--explain`."""

from __future__ import annotations

from pathlib import Path

from nodeagent.diagnose.all_checks import CHECKS
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import (
    SCHEMA_VERSION,
    Check,
)

PAGES_DIRECTORY = Path(__file__).parents[1] / "data" / "diagnose"  # one page for each check id


def check_page(check: Check) -> str:
    """Return a check's page: why it matters, its limits, and what a finding's advice omits."""
    return (PAGES_DIRECTORY / f"{check.id}.md").read_text("utf-8")


def check_list() -> str:
    """Return one line for each check, with its id and its description, in the order of CHECKS."""
    return "".join(f"{check.id:28} {check.description}\n" for check in CHECKS)


def check_list_as_json() -> JsonObject:
    """Return the id, layer and description of each check, as data."""
    checks = []
    for check in CHECKS:
        entry = {
            "id": check.id,
            "layer": check.layer,
            "about": check.description,
        }
        checks.append(entry)
    return {"schema_version": SCHEMA_VERSION, "checks": checks}
