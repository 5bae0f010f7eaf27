"""The one-file program is installed on the owner's computer as docs/cloud-init.md says."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.lab.clusters import cluster
from tests.lab.rig import pages


def test_a_checkout_builds_the_same_one_file_program_as_the_release(tmp_path: Path) -> None:
    release = cluster.release()  # in place of `make dist`, which builds for all processors
    lines = pages.printed("cloud-init.md", '"$release/install.sh"', {"make dist\n": ""})
    environment = {**os.environ, "NODEAGENT_BIN": str(tmp_path)}
    subprocess.run(("sh", "-ec", lines), cwd=cluster.PROJECT, env=environment, check=True)
    assert cluster.digest(tmp_path / "nodeagent") == cluster.digest(release)
