"""Sets up a lost cluster, its storage and new machines, for `nodeagent restore demo --machines`.

The laptop's code is real down to the shell. The storage answers restic's reading commands, and
`wait-for-volumes` runs the nodes' real code on a simulated server.
"""

from __future__ import annotations

import functools
import hashlib
import json
import tempfile
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.operations.restore import waiting
from nodeagent.core.errors import NodeagentError
from nodeagent.core.quantities import DAY_S, exact_time
from nodeagent.machine.backup import file_format
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.volumes import remote_restic
from nodeagent.shared.backups import backup_names, contents, storage
from nodeagent.shared.records.backup_records import FormerNode
from nodeagent.shared.records.volume_records import VolumeBackup
from nodeagent.spec import cluster_secrets
from tests.unit.agent.operations.restore.restored_cluster import RestoredCluster, database
from tests.unit.fakes import PKI, FakeClock
from tests.unit.laptop.cluster_model import Node
from tests.unit.laptop.nodes import CLUSTER_YAML, Laptop, keys_of
from tests.unit.machine.backup.test_file_format import sample_backup

SERVER, WORKER = "poplar", "willow"  # the new machines
NEWEST_AT = FakeClock().now() - 600
OLDER_AT = NEWEST_AT - 2 * DAY_S
REPOSITORY = backup_names.repository_name("birch", "secret")
STORAGE = "backups: {volumes: {repository: 'rest:http://storage.example/demo'}}\n"


def prepare(laptop: Laptop, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Destroy a secured laptop's cluster; return the words after `nodeagent restore demo`.

    Call `use_simulated_adapters` first. Each change of a machine passes `Shell.before_change`.
    """
    return Site(laptop, monkeypatch).words


@dataclass
class Site:
    """The new machines, and the storage with two backups of the cluster and of its volume."""

    laptop: Laptop
    monkeypatch: pytest.MonkeyPatch
    cluster: RestoredCluster = field(default_factory=RestoredCluster)
    with_restic: set[str] = field(default_factory=set)  # host names

    def __post_init__(self) -> None:
        laptop, patch = self.laptop, self.monkeypatch.setattr
        for node in laptop.model.nodes.values():
            node.is_up = node.is_member = False
        lines = []
        for name, address, role in ((SERVER, "10.0.1.1", "server"), (WORKER, "10.0.1.2", "worker")):
            lines.append(f"{name} {name} {address} {role}\n")
            laptop.model.nodes[name] = Node(name, address, is_installed=False, is_member=False)
        laptop.write(STORAGE)
        Path("new.txt").write_text("".join(lines))
        Path("release").write_text("a release")
        Path("demo/cluster.yaml").touch()  # by which the command recognises a cluster's directory
        self.words = ["--machines", "new.txt", "--yes"]
        self._call_others, self._become_others = laptop.shell.run_script, laptop.shell.become
        patch(laptop.shell, "run_script", self._call)
        patch(laptop.shell, "run_on_pipe", self._run_restic, raising=False)
        patch(laptop.shell, "print_uploaded_backup", _uploaded_backup, raising=False)
        patch(laptop.shell, "become", self._become)
        patch("nodeagent.machine.ssh.client.SshClient", lambda _known_hosts: laptop.shell)
        patch("nodeagent.machine.linux.files.LocalFiles", lambda: laptop.directory.files)
        files, exists = laptop.directory.files, laptop.directory.files.exists
        patch(files, "exists", lambda at: at.exists() if at.suffix == ".backup" else exists(at))
        release = Path("release").absolute()
        patch("nodeagent.commands.file_arguments._file_of_running_program", lambda _: release)
        patch("nodeagent.laptop.bootstrap.preflight.release_processor", lambda _: "")

    def _call(self, machine: str, script: str, *arguments: str, **options: Any) -> RemoteResult:
        if script != remote_restic.INSTALL_SCRIPT:
            return self._call_others(machine, script, *arguments, **options)
        if machine in self.with_restic:
            return RemoteResult(0, "", "")
        self.laptop.shell.before_change(self.laptop[machine], script)
        self.with_restic.add(machine)
        return RemoteResult(0, "restic\n", "")

    def _run_restic(self, node, call):
        assert node.hostname in self.with_restic
        return RemoteResult(0, _restic(call), '{"exit_code": 0, "errors": ""}')

    def _become(self, server, command):
        if command[1] != "wait-for-volumes":
            return self._become_others(server, command)
        options, lines = command[2:], []
        spec, host = self.cluster.start(is_rehearsal=server.settings.get("rehearsal", False))
        directory = "".join(options).removeprefix("--directory=") or "demo"
        try:
            waiting.until_cluster_is_restored(spec, host, directory, lines.append)
        except NodeagentError as error:
            return RemoteResult(error.exit_code, "\n".join([*lines, f"nodeagent: {error}"]), "")
        return RemoteResult(0, "\n".join(map(str, lines)), "")


def _uploaded_backup(_node, sha256, _suffix):
    files = map(backup_file, (OLDER_AT, NEWEST_AT, OLDER_AT - DAY_S))
    return RemoteResult(0, next(each for each in files if _digest(each) == sha256), "")


def digest_of(taken_at: float) -> str:
    return _digest(backup_file(taken_at))


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


@functools.cache
def _backup(taken_at: float) -> contents.Backup:
    sample = sample_backup()
    nodes = (
        FormerNode("alder", is_server=True, address="10.0.0.1", consul_id="1"),
        FormerNode("birch", False, "10.0.0.2", "2", repository=REPOSITORY),
    )
    nodes = (nodes[0], replace(nodes[1], services_with_data=("db",)))
    return replace(
        sample,
        manifest=replace(sample.manifest, taken_at=taken_at, nodes=nodes),
        spec=CLUSTER_YAML.replace("security: off\n", "role: server\n") + STORAGE,
        secrets=keys_of("demo"),
        listed={**sample.listed, "service": [database().data]},
    )


@functools.cache
def backup_file(taken_at: float) -> bytes:
    """Return the encrypted backup of the cluster at this time."""
    keys = cluster_secrets.parse(keys_of("demo"), "secrets.json", "server", PKI)
    key = contents.encryption_key(keys, PKI)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "backup")
        parts = _backup(taken_at).parts()
        file_format.write(path, "demo", key, parts, Path(directory, "none"), spare_bytes=0)
        return path.read_bytes()


def _restic(call) -> bytes:
    """Return restic's output. A snapshot's id is the digest of the cluster's backup of its time."""
    times = {digest_of(at): at for at in (OLDER_AT, NEWEST_AT)}
    is_cluster = call.environment["RESTIC_REPOSITORY"].endswith("/cluster")
    match call.command[2:]:
        case "list", "snapshots", *_:
            return "\n".join(times).encode()
        case "snapshots", *_:
            return json.dumps([_snapshot(at, is_cluster) for at in times.values()]).encode()
        case "dump", _, snapshot_id, _:
            return backup_file(times[snapshot_id])
    raise AssertionError(call.command)


def _snapshot(at: float, is_cluster: bool) -> dict[str, Any]:
    volume = VolumeBackup("tables", REPOSITORY, "", at, 100, "consistent", int(at), "1.0")
    tags = storage.volume_tags(replace(volume, services=("db",)))
    if is_cluster:
        tags = storage.cluster_tags(_backup(at).manifest, 100, int(at))
    name = backup_names.file_name("demo", at, digest_of(at))
    return {"id": digest_of(at), "time": f"{exact_time(at)}Z", "tags": tags, "paths": [f"/{name}"]}
