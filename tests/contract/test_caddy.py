"""The Caddyfile of examples/production is one that the real Caddy takes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.contract.surroundings import offline
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig import conda
from tests.lab.rig.host import run

pytestmark = pytest.mark.full  # `make test` fetches nothing from conda-forge

CADDYFILE = PROJECT / "examples/production/Caddyfile"


def test_the_caddyfile_is_valid_and_formatted(tmp_path: Path) -> None:
    """`validate` sets up every module and starts none. Bad formatting is one of its warnings."""
    caddy = conda.caddy()
    with offline():
        validated = run(caddy, "validate", "--config", CADDYFILE, env={"HOME": str(tmp_path)})
    log = [json.loads(line) for line in validated.stderr.splitlines()]
    warnings = [entry["msg"] for entry in log if entry["level"] != "info"]
    # The site on port 80 is intentional: it passes the challenges on.
    assert [text for text in warnings if "listening only on the HTTP port" not in text] == []
