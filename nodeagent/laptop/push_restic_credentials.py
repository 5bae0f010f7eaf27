"""Reads restic's credentials from the cluster's directory, and stores them on the cluster."""

from __future__ import annotations

import hashlib

from nodeagent.core import json_records, paths
from nodeagent.core.errors import Problem, SpecError
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.timeouts_and_retries import COMMAND_TIMEOUT_S
from nodeagent.machine.protocols import RemoteShell
from nodeagent.shared.backups import restic_credentials
from nodeagent.shared.backups.restic_credentials import MAX_CHARACTERS, PREFIX, VARIABLES_FILE
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import Credentials
from nodeagent.spec import document
from nodeagent.spec.keys_and_defaults.top_level import Cluster

DIGEST_SCRIPT = f'{paths.LAUNCHER} consul kv get "$1" 2>/dev/null | sha256sum'
PUT_SCRIPT = f'exec {paths.LAUNCHER} consul kv put "$1" -'


def read_credentials(directory: ClusterDirectory) -> Credentials:
    """Return the directory's files `restic.*`; raises SpecError."""
    files = {}
    for name in directory.files.names(directory.path):
        if name.startswith(PREFIX) and not name.endswith("~"):
            text = document.read(directory.path / name).replace("\r\n", "\n")
            files[name] = text.removesuffix("\n") + "\n"  # ssh refuses a key without the last one
    if sum(map(len, files.values())) > MAX_CHARACTERS:
        message = f"these files have more than {MAX_CHARACTERS} characters"
        hint = "give other names to those that restic does not need"
        raise SpecError((Problem(f"{directory.path}/{PREFIX}*", None, "", message, hint),))
    variables_file = str(directory.path / VARIABLES_FILE)
    restic_credentials.parse_variables(files.get(VARIABLES_FILE, ""), variables_file)
    return Credentials(files)


def are_new(credentials: Credentials, cluster: Cluster, shell: RemoteShell, server: Target) -> bool:
    """Whether the cluster has others. A clone from git has none, and leaves those as they are."""
    if not credentials.files:
        return False
    key = KvKeys(cluster.key_prefix).volume_credentials
    stored = shell.run(server.ssh, DIGEST_SCRIPT, key, timeout_s=COMMAND_TIMEOUT_S)
    return hashlib.sha256(f"{json_records.dump(credentials)}\n".encode()).hexdigest() not in stored


def store(credentials: Credentials, cluster: Cluster, shell: RemoteShell, server: Target) -> None:
    """Write them to Consul, from where the servers pass them on; raises HostError."""
    key = KvKeys(cluster.key_prefix).volume_credentials
    content = json_records.dump(credentials).encode()
    shell.run(server.ssh, PUT_SCRIPT, key, stdin=content, timeout_s=COMMAND_TIMEOUT_S)
