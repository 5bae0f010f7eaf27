"""The verbs for the owner's computer need nothing that only Linux has. No real Mac is used."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path

import nodeagent
from nodeagent.machine.backup import file_format
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.shared.backups import contents
from nodeagent.spec import cluster_secrets
from tests.contract import without_linux
from tests.unit.commands.test_cli import SECURED
from tests.unit.fakes import SPEC

COMMAND_LINES = (
    "help",
    "help bootstrap",
    "version",
    "completion zsh",
    "schema",
    "validate node.yaml",
    "validate --cluster-file cluster.yaml",
    "validate --machines machines.txt",
    "secrets new other.json",
    "user-data cluster.yaml",
    "backup demo.backup --secrets secrets.json",
    "diagnose --list",
)
#: The adapters that use what only Linux has, in functions that are called only on a node.
LINUX_ADAPTERS = {
    "clock.py",  # for the uptime
    "firewall.py",
    "local_network.py",
    "overlay.py",
    "tools.py",  # to write a backup, not to read one
    "local_probes.py",
}


def write_keys_and_backup(directory: Path) -> None:
    keys = cluster_secrets.new(LocalPki(), time.time())
    LocalFiles().write(directory / "secrets.json", cluster_secrets.dump(keys).reveal(), 0o600)
    manifest = contents.BackupManifest("id", "demo", 0, "server1", "0.2.0", "29.0.0", "1.22.0")
    parts = contents.Backup(manifest, SPEC, "", b"", None, {}).parts()
    key = contents.encryption_key(keys, LocalPki())
    file_format.write(directory / "demo.backup", "demo", key, parts, directory / "none", 0)


def test_the_verbs_that_need_no_machine_run_in_a_stand_in_for_macos(tmp_path: Path) -> None:
    (tmp_path / "node.yaml").write_text(SPEC)
    (tmp_path / "cluster.yaml").write_text(SECURED)
    (tmp_path / "machines.txt").write_text("server1 192.0.2.11\n")
    write_keys_and_backup(tmp_path)
    command = [sys.executable, without_linux.__file__, *COMMAND_LINES]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert "backup of cluster demo" in done.stdout
    assert (tmp_path / "worker.yaml").exists()


def test_only_adapters_for_nodes_use_what_only_linux_has() -> None:
    """This covers the verbs that need machines, which the stand-in imports and does not run."""
    patterns = [rf"\b{module}\.({names})\b" for module, names in without_linux.LINUX_ONLY.items()]
    use = re.compile("|".join(patterns))
    sources = Path(nodeagent.__file__).parent.rglob("*.py")
    assert {file.name for file in sources if use.search(file.read_text("utf-8"))} == LINUX_ADAPTERS
