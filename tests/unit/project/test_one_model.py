"""Only the adapters know the keys of the Swarm's JSON; all else reads machine/swarm/'s types."""

from __future__ import annotations

import re
from pathlib import Path

PRODUCT = Path(__file__).parents[3] / "nodeagent"
#: A key in a string. `TaskTemplate` by itself is the name of a class.
KEY = re.compile(r"""["'.](TaskTemplate|ContainerSpec|ServiceStatus|DesiredState)["'.]""")
EXCEPTIONS = {
    "agent/features/backups/restore/one_service_or_secret.py": "rewrites the ids in a whole spec",
    "agent/features/earlier_releases/legacy_move_label.py": "undoes what 0.2.0 wrote into a spec",
    "diagnose/service_failures/on_worker.py": "writes a task's JSON, which a worker cannot ask for",
}


def test_only_the_adapters_name_the_keys_of_services_and_tasks() -> None:
    naming = {
        str(path.relative_to(PRODUCT))
        for path in PRODUCT.rglob("*.py")
        if KEY.search(path.read_text("utf-8"))
    }
    assert {file for file in naming if not file.startswith("machine/")} == set(EXCEPTIONS)
