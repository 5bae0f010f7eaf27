"""Databases as real daemons keep them, whole and damaged."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from nodeagent.machine.probes.local_probes import LocalProbes
from tests.contract.surroundings import needs_root
from tests.lab.rig.lab import Machine

pytestmark = [pytest.mark.lab, needs_root]
DATABASES = (
    "containerd/io.containerd.metadata.v1.bolt/meta.db",
    "docker/network/files/local-kv.db",
    "docker/volumes/metadata.db",
)


@pytest.mark.parametrize("name", DATABASES)
def test_damaged_databases_are_told_from_whole_ones(
    machines: tuple[Machine, Machine], tmp_path: Path, name: str
) -> None:
    machine = machines[0]
    machine.sh("docker info >/dev/null")  # starts the Engine, which makes them
    original = Path(f"/proc/{machine.leader}/root/var/lib/{name}")
    database_error = LocalProbes().boltdb_error
    assert database_error(str(original)) == ""
    assert database_error(str(tmp_path / "absent")) == ""
    copy = tmp_path / "copy.db"
    shutil.copyfile(original, copy)
    whole = copy.read_bytes()
    for damaged, words in (
        (whole[: len(whole) // 4], "is cut off"),
        (b"\x01" * len(whole), "is no database"),
        (b"\0" * len(whole), "is empty"),
        (b"", "is empty"),
    ):
        copy.write_bytes(damaged)
        assert words in database_error(str(copy))
