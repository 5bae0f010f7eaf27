"""What each release has stored: the archives that tests/lab/record_samples.py has recorded."""

from __future__ import annotations

import base64
import json
import tarfile
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.model import Entry
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.backups import contents
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.spec import cluster_secrets

ARCHIVES = Path(__file__).parent / "data/releases"
#: The version of each recorded commit, the oldest first.
VERSIONS = {
    "0d1c726f": "0.1.0",
    "3b6f6132": "0.2.0",
    "a60f0e9e": "0.2.0",
    "ac0f0fa5": "0.3.0",
    "f5d88bf2": "0.4.0",
    "33563484": "0.5.0",
    "58a5364f": "0.6.0",
    "94270d71": "0.7.0",
}
FIRST = "0d1c726f"
# The first commit with each feature.
BOOTSTRAP = "3b6f6132"  # and backups
MACHINE_LIST = "a60f0e9e"
VOLUME_BACKUPS = "ac0f0fa5"  # and the directory's serial and fingerprints
RESTORE = "f5d88bf2"
DEPLOY = "33563484"  # and locations and moves
ROLLBACK = "58a5364f"  # and the identities of volumes
BIND_MOUNTS = "94270d71"  # and retired jobs

KEYS = keys_of("demo")
PKI = LocalPki()


def commits_since(first: str) -> list[str]:
    commits = list(VERSIONS)
    return commits[commits.index(first) :]


def since(first: str) -> pytest.MarkDecorator:
    """Run a test on the samples of this commit and all later ones."""
    return pytest.mark.parametrize("sample", commits_since(first), indirect=True)


@pytest.fixture
def sample(request: pytest.FixtureRequest, tmp_path: Path) -> Sample:
    with tarfile.open(ARCHIVES / f"{request.param}.tar.xz") as archive:
        # The archives are ours. Debian 12's Python lacks the argument `filter`.
        archive.extraction_filter = lambda member, _path: member
        archive.extractall(tmp_path)
    return Sample(request.param, tmp_path)


@dataclass
class Sample:
    """An unpacked archive."""

    commit: str
    path: Path

    def has(self, feature: str) -> bool:
        return self.commit in commits_since(feature)

    @property
    def directories(self) -> list[str]:
        """The bind mounts of the stack `site`. Its file spells the second with extra slashes."""
        return ["/srv/pages", "/srv/uploads"] if self.has(BIND_MOUNTS) else []

    def file(self, node: str, path: Path) -> Path:
        return self.path / node / path.relative_to("/")

    def read(self, node: str, path: Path) -> str:
        return self.file(node, path).read_text("utf-8")

    def peek(self, node: str, path: Path) -> str:
        """Return a file's text, or "" if the node has no such file."""
        return self.read(node, path) if self.file(node, path).exists() else ""

    @cached_property
    def secrets(self) -> cluster_secrets.ServerSecrets:
        """Those in the cluster directory."""
        text = (self.path / "demo/secrets.json").read_text("utf-8")
        secrets = cluster_secrets.parse(text, "secrets.json", "server", PKI)
        assert isinstance(secrets, cluster_secrets.ServerSecrets)
        return secrets

    @cached_property
    def entries(self) -> dict[str, Entry]:
        """Consul's keys."""
        exported = json.loads((self.path / "consul.json").read_text("utf-8"))
        return {
            each["key"]: Entry(base64.b64decode(each["value"]).decode(), 1) for each in exported
        }

    @cached_property
    def objects(self) -> dict[str, list[Any]]:
        """The Swarm's objects, by kind."""
        return dict(json.loads((self.path / "swarm.json").read_text("utf-8")))

    @cached_property
    def swarm(self) -> SwarmListing:
        tasks = {each["ID"]: each for each in self.objects["task"]}  # `docker node ps` repeats some
        return SwarmListing(
            [SwarmService(each) for each in self.objects["service"]],
            [SwarmTask(each) for each in tasks.values()],
            [SwarmNode.from_api(each) for each in self.objects["node"]],
        )

    @cached_property
    def locations(self) -> Locations:
        return Locations(self.swarm, KEYS, self.entries)

    def node(self, name: str) -> SwarmNode:
        [node] = [each for each in self.swarm.nodes if each.name == name]
        return node

    def read_backup(self, path: Path) -> contents.Backup:
        return contents.read(LocalBackupTools(), path, contents.encryption_key(self.secrets, PKI))
