"""The README's reader turns on backups. `make pictures` takes the README's picture here.

A REST server in the lab is the stand-in for the S3 bucket.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.journeys.readme.conftest import TIMEOUT_S, new_machines, new_reader
from tests.lab.rig import images, pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.standins.reader import Reader
from tools import terminal_svg

PAGE = "backups.md"
BUCKET = "s3:https://s3.example.com/bucket/demo"
STATUS = "nodeagent status demo"


@pytest.fixture
def nodes(lab: Lab) -> Iterator[list[Machine]]:
    with new_machines(lab) as machines:
        yield machines


@pytest.fixture
def reader(lab: Lab, nodes: list[Machine], tmp_path: Path) -> Iterator[Reader]:
    with new_reader(lab, nodes, tmp_path / "home") as made:
        yield made


def test_the_readme_turns_on_backups(
    lab: Lab, nodes: list[Machine], reader: Reader, tmp_path: Path
) -> None:
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    laptop = reader.laptop
    packages = lab.serve(images.repository(volumes.PACKAGES, "trixie"), "restic")
    for node in nodes:
        node.write("/etc/apt/sources.list.d/restic.list", f"deb [trusted=yes] {packages} ./\n")
    with (laptop.home / "demo/cluster.yaml").open("a") as settings:
        settings.write(pages.printed(PAGE, "repository:", {BUCKET: volumes.ADDRESS}))
    (laptop.home / "demo/restic.env").write_text(volumes.CREDENTIALS)

    def shows_backup() -> str | Waiting:
        output, _, code = laptop.type(STATUS).rpartition("exit ")
        return output if code == "0" and "none yet" not in output else Waiting(output)

    with volumes.storage(lab, bucket):
        for command in pages.commands(pages.printed(PAGE, "backup demo --now")):
            reader.type(command)
        assert list(bucket.rglob("snapshots/*")), "the storage has no backup"
        status = wait_until(shows_backup, TIMEOUT_S, "status to show the backup", pause_s=2)
    assert "the nodes is encrypted" in status
    if os.environ.get("NODEAGENT_PICTURES") == "write":
        picture = terminal_svg.render("your computer", [f"$ {STATUS}", *status.splitlines()])
        (pages.DOCS / "status.svg").write_text(picture, "utf-8")
