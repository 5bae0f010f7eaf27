"""Reads restic's credentials from the cluster directory, tests them, and stores them in Consul."""

from __future__ import annotations

import re
from pathlib import Path

from nodeagent.core import json_records
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, Problem, SpecError
from nodeagent.laptop.deploy.read.variables import read_env_file, read_text
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.messages import failure_cause
from nodeagent.laptop.ssh.parallel import READY_TIMEOUT_S
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.ssh.remote_programs import run_nodeagent
from nodeagent.shared.backups.storage import MAX_CHARACTERS, PREFIX, VARIABLES_FILE, dump_variables
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import Credentials
from nodeagent.spec import document
from nodeagent.spec.keys import Cluster

_SAME_IN_A_SHELL = re.compile(
    r"""[ \t]* (?: \#.*
      | (?:export[ \t]+)? (?P<name>[A-Za-z_][A-Za-z0-9_]*) =
        (?P<value> '[^']*(?<!\\)'
                 | "(?:[^"\\$`]|\\["\\$])*"
                 | (?:[^\s'"\\$`~;&|<>(){}]|(?<![=:])~)+ )
        (?:[ \t]*|[ \t]*[ ]\#.*)
      | (?:export[ \t]+)? [A-Za-z_][A-Za-z0-9_]*= [ \t]* )?""",
    re.VERBOSE,
)


def read_credentials(directory: ClusterDirectory) -> Credentials:
    """Return the directory's files `restic.*`; raises SpecError."""
    files = {}
    for name in directory.files.names(directory.path):
        if name.startswith(PREFIX) and not name.endswith("~"):
            text = document.read(directory.path / name).replace("\r\n", "\n")
            files[name] = text.removesuffix("\n") + "\n"  # ssh requires a key's final newline
    if sum(map(len, files.values())) > MAX_CHARACTERS:
        message = f"these files have more than {MAX_CHARACTERS} characters"
        hint = "give other names to those that restic does not need"
        raise SpecError((Problem(f"{directory.path}/{PREFIX}*", None, "", message, hint),))
    if VARIABLES_FILE in files:
        files[VARIABLES_FILE] = _stored_variables(directory.path / VARIABLES_FILE)
    return Credentials(files)


def _stored_variables(path: Path) -> str:
    """Read restic.env like any env file, and return the form that nodes read; raises SpecError.

    A restore with restic alone reads the file with a shell, which must get the same values.
    """
    problems = []
    for number, line in enumerate(read_text(path).split("\n"), start=1):
        found = _SAME_IN_A_SHELL.fullmatch(line)
        if found is None or not (found["value"] or "").isprintable():
            message = "a shell would read this line differently"
            problems.append(Problem(str(path), number, "", message, "write: NAME='value'"))
        elif (found["name"] or "").startswith(("RESTIC_PASSWORD", "RESTIC_REPOSITORY")):
            message = "nodeagent sets it, from secrets.json and backups.volumes.repository"
            problems.append(Problem(str(path), number, found["name"], message, "remove this line"))
    variables = {} if problems else read_env_file(path, {}, problems)
    if problems:
        raise SpecError(tuple(problems))
    return dump_variables(variables)


def are_new(
    credentials: Credentials, cluster: Cluster, shell: CheckedShell, server: Target
) -> bool:
    """Whether the credentials differ from the cluster's.

    A directory without any, such as a fresh clone from git, leaves the cluster's credentials
    unchanged.
    """
    if not credentials.files:
        return False
    key = KvKeys(cluster.key_prefix).volume_credentials
    stored = shell.node(server).call(run_nodeagent, ("consul", "kv", "get", key))
    return stored.output != f"{json_records.dump(credentials)}\n"


def store(credentials: Credentials, cluster: Cluster, shell: CheckedShell, server: Target) -> None:
    """Write the credentials to Consul, for the servers to distribute; raises HostError."""
    key = KvKeys(cluster.key_prefix).volume_credentials
    content = json_records.dump(credentials).encode()
    node = shell.node(server, operation="set up")
    node.check(node.call(run_nodeagent, ("consul", "kv", "put", key, "-"), content))


def try_storage(
    cluster: RemoteCluster, server: Target, address: str, credentials: Credentials
) -> None:
    """Test reading and writing the storage from a server; raises HostError with restic's error.

    If no credentials are given, the server uses the cluster's.
    """
    cluster.say(f"{server.name}: testing the storage")
    content = json_records.dump(credentials).encode() if credentials.files else b""
    stdin = f"{address}\n".encode() + content  # the address may have a password, too
    node = cluster.shell.node(server, timeout_s=READY_TIMEOUT_S)
    result = node.call(run_nodeagent, ["try-storage"], stdin)
    if result.exit_code != 0:
        path = cluster.directory.path
        files = f"backups.volumes.repository in {path}/cluster.yaml, or {path}/{VARIABLES_FILE}"
        push = shell_command("nodeagent", "push", cluster.directory.path)
        hint = advise(f"correct {files}, and run:", push)
        raise HostError("use", "the storage", failure_cause(result), hint)


def report_storage(cluster: RemoteCluster, server: Target) -> None:
    """Test a ready cluster's storage, or print that it has none; raises HostError."""
    directory = cluster.directory
    if address := directory.storage_address():
        try_storage(cluster, server, address, Credentials({}))
    else:
        cluster.say(
            "Volumes have no backups until you set backups.volumes.repository in "
            f"{directory.cluster_yaml().path}."
        )
