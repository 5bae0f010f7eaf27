"""data/ports/tables.sh with the real nft, in a network namespace."""

from __future__ import annotations

import os
import subprocess
from importlib import resources

import pytest

from nodeagent.agent.features.ports import DEFINE_SET
from tests.contract.surroundings import needs_root, own_network
from tests.lab.rig.host import run

pytestmark = needs_root


@pytest.mark.parametrize("timeout", ["", "timeout 9m"])
def test_a_machine_that_has_knocked_is_still_admitted_after_a_reload(tmp_path, timeout):
    """A kernel lists an element's own timeout. Before Linux 0c5b7a501e74, it listed the set's."""
    (tmp_path / "rules.nft").write_text(f"{DEFINE_SET}\n")
    script = (resources.files("nodeagent") / "data/ports/tables.sh").read_text()
    load = ["sh", "-c", script.replace("/etc/nodeagent/ports", str(tmp_path)), "sh", "load"]
    environment = {**os.environ, "RUNTIME_DIRECTORY": str(tmp_path)}
    with own_network():
        subprocess.run(load, env=environment, check=True)
        run("nft", f"add element inet nodeagent knocked {{ 192.0.2.7 {timeout} }}")
        subprocess.run(load, env=environment, check=True)
        assert f"192.0.2.7 {timeout}" in run("nft", "list set inet nodeagent knocked").stdout
