"""A first boot refuses a wrong program."""

from __future__ import annotations

from typing import Any

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig.lab import Lab
from tests.lab.scenarios.installation import assert_nothing_is_installed, booted, refused


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    """The cluster file of a cluster of one; its agent comes as the file of a release."""
    return cluster.cluster_file(lab, cluster="ways", servers=1, join=[])


def test_a_program_with_a_wrong_digest_is_not_run(lab: Lab, data: dict[str, Any]) -> None:
    served = lab.http_root / "other.pyz"
    served.write_text("import pathlib\npathlib.Path('/root/it-was-run').touch()\n")
    url, wrong = f"{lab.url}/other.pyz", "f" * 64
    with booted(
        lab, "ways-wrong", "10.10.0.41", {**data, "agent": {"url": url, "sha256": wrong}}
    ) as machine:
        message = refused(machine)
        assert f"{url} has the sha256 {cluster.digest(served)}, not {wrong}" in message
        assert "nothing of it was run (correct agent.url or agent.sha256" in message
        assert machine.run("test", "-e", "/root/it-was-run", check=False).returncode == 1
        assert_nothing_is_installed(machine)
