"""Generates user-data: one `#cloud-config` document that turns a new machine into a node.

cloud-init writes its files to STAGE and runs SCRIPT at every boot until it has succeeded. That runs
data/cloud-init/bootstrap.py, which gets the program as bootstrap.json says, and installs it with
the node's spec and secrets. `nodeagent bootstrap` brings the same files over SSH.

All machines of one role have the same user-data; nothing in it names a machine.
"""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Sequence
from importlib import resources
from pathlib import PurePosixPath
from typing import Any

import yaml

from nodeagent.core import file_limits, paths, port_numbers
from nodeagent.core.errors import Secret, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.user_data import apt_packages
from nodeagent.machine.protocols import Pki
from nodeagent.spec import cluster_secrets, document, spec
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys import Agent, Cluster, Restore, server_names
from nodeagent.spec.spec import Role, Spec

# https://docs.digitalocean.com/reference/api: user_data "may not exceed 64 KiB".
MAX_BYTES = file_limits.USER_DATA.max_bytes
GENERATED_MARKER = "made by `nodeagent user-data`"  # by which later calls recognise their files
MARKER_WITHIN = 200  # characters from the beginning of such a file
HEADER = f"""\
#cloud-config
# {{role}} of cluster {{cluster}}, {GENERATED_MARKER}.
# What happens at boot is told in /var/log/cloud-init-output.log, then by `nodeagent status`.
"""
# This is not in runcmd, which cloud-init runs only in the first boot, whether or not it succeeds.
# The files that cloud-init has just written are not on the disk yet: without `sync`, a power cut
# would leave them empty.
SCRIPT = f"""\
#!/bin/sh
sync "$0" {paths.USER_DATA_FILES}/*
exec python3 {paths.USER_DATA_FILES}/bootstrap.py {paths.USER_DATA_FILES}/bootstrap.json
"""
# Inserted before the script's last line if the servers' ports are closed. It exits with the script.
KNOCK_SCRIPT = """\
python3 {stage}/firewall_knock.py $$ {port} {servers} >/dev/null 2>&1 <<END &
{key}
END
"""
# An Engine in the image would start before that script runs, and then restart for its options. This
# cancels its start in the first boot, unless it has options or containers, or a unit depends on it.
# The agent starts it, and so does any client of its socket.
DEFER_ENGINE_SCRIPT = f"""\
test -e {paths.DAEMON_JSON} && exit 0
test -n "$(ls /var/lib/docker/containers 2>/dev/null)" && exit 0
systemctl --quiet is-enabled {paths.ENGINE_SOCKET_UNIT} 2>/dev/null || exit 0
ask="systemctl show --value {paths.ENGINE_UNIT} --property"
test "$($ask WantedBy,RequiredBy,BoundBy | xargs)" = multi-user.target || exit 0
$ask Job | xargs --no-run-if-empty systemctl cancel || :
"""

# Keeps the files that another part of the same user-data writes; by default, one list would replace
# the other.
MERGE_HOW = "list(append)+dict(no_replace,recurse_list)+str()"


def secrets_text(
    cluster: Cluster, role: Role, server_secrets: ServerSecrets, pki: Pki, now: float
) -> Secret:
    """Return the text of secrets.json for this role; only servers get the cluster key."""
    if role == "server":
        return cluster_secrets.dump(server_secrets)
    worker_secrets = cluster_secrets.for_workers(server_secrets, cluster, pki, now)
    return cluster_secrets.dump(worker_secrets)


@frozen_dataclass
class StagedFile:
    """A file that a new machine has when it first boots."""

    path: str
    mode: int
    text: str


def staged_files(
    cluster: Cluster, role: Role, secrets_json: Secret | None
) -> tuple[StagedFile, ...]:
    """Return the files that make a machine a node of this role; the last is the script to run.

    Raises SpecError when the cluster's file leaves out what the role needs, and UsageError when
    secrets are missing or have no use.
    """
    if cluster.is_secured and secrets_json is None:
        raise UsageError(
            "machines of a secured cluster need its keys: add --secrets secrets.json, which "
            "`nodeagent secrets new secrets.json` makes once for a cluster (or say `security: "
            "off`, and nothing is encrypted or authenticated)"
        )
    if secrets_json is not None and not cluster.is_secured:
        raise UsageError("the cluster file says `security: off`, so --secrets has no use: drop one")
    node = spec.dump(_spec_for_role(cluster, role))
    node_yaml = yaml.safe_dump(node, sort_keys=False, allow_unicode=True)
    spec.parse(node_yaml, f"node.yaml of a {role}", Spec)
    staged = [_staged_file("node.yaml", node_yaml)]
    config = {  # bootstrap.json
        "spec": str(paths.USER_DATA_FILES / "node.yaml"),
        "script": str(paths.CLOUD_INIT_SCRIPT),
        **apt_packages.for_cluster(cluster),
    }
    if secrets_json is not None:
        staged.append(_staged_file("secrets.json", secrets_json.reveal()))
        config["secrets"] = str(paths.USER_DATA_FILES / "secrets.json")
    agent = cluster.agent
    for name, value in dataclasses.asdict(agent).items():
        if value:
            config[name] = value
    script = StagedFile(config["script"], 0o755, SCRIPT)
    if agent.sha256 and not agent.url:  # then the cluster's servers have the program
        servers = [f"{name}:{port_numbers.FILES_PORT}" for name in server_names(cluster.join)]
        config["servers"] = " ".join(servers)
        if cluster.ports.is_cluster_closed and secrets_json is not None:
            knock_file = resources.files("nodeagent") / "machine/network/firewall_knock.py"
            staged.append(_staged_file("firewall_knock.py", knock_file.read_text("utf-8")))
            script = StagedFile(script.path, 0o700, _knocking_script(cluster, role, secrets_json))
    bootstrap_json = json.dumps(config, indent=2) + "\n"
    return (
        *staged,
        _staged_file("bootstrap.json", bootstrap_json),
        _staged_file("bootstrap.py", read_bootstrap_script(), mode=0o644),
        script,
    )


def with_setting(files: Sequence[StagedFile], key: str, value: object) -> tuple[StagedFile, ...]:
    """Return a new machine's files with this value in its spec, which is the first of them."""
    node_yaml, *others = files
    node = {**document.load(node_yaml.text), key: value}
    return (dataclasses.replace(node_yaml, text=yaml.safe_dump(node, sort_keys=False)), *others)


def read_bootstrap_script() -> str:
    return (resources.files("nodeagent") / "data/cloud-init/bootstrap.py").read_text("utf-8")


def _knocking_script(cluster: Cluster, role: Role, secrets_json: Secret) -> str:
    """Return SCRIPT for a machine that has to knock at the servers; it has the gossip key in it."""
    from nodeagent.machine.pki.local_pki import LocalPki

    pki = LocalPki()
    node_secrets = cluster_secrets.parse(secrets_json.reveal(), "secrets.json", role, pki)
    knock = KNOCK_SCRIPT.format(
        stage=paths.USER_DATA_FILES,
        port=port_numbers.FILES_PORT,
        servers=" ".join(server_names(cluster.join)),
        key=cluster_secrets.derive_keys(node_secrets, pki).gossip[0].reveal(),
    )
    return SCRIPT.replace("exec python3", f"{knock}exec python3")


def _staged_file(name: str, text: str, mode: int = 0o600) -> StagedFile:
    return StagedFile(str(paths.USER_DATA_FILES / name), mode, text)


def render(cluster: Cluster, role: Role, secrets_json: Secret | None) -> str:
    """Return the user-data of any node of this role; if it holds secrets, keep it secret.

    Raises as `staged_files` does, and UsageError when the result is longer than a provider takes.
    """
    entries = [
        {"path": file.path, "permissions": f"{file.mode:04o}", "content": file.text}
        for file in staged_files(cluster, role, secrets_json)
    ]
    defer_engine = ["cloud-init-per", "instance", "nodeagent", "sh", "-c", DEFER_ENGINE_SCRIPT]
    document = {"merge_how": MERGE_HOW, "bootcmd": [defer_engine], "write_files": entries}
    user_data = HEADER.format(role=role, cluster=cluster.cluster) + dump_yaml(document)
    fix = "make the cluster file shorter: a DNS name in `join` stands for any number of addresses"
    check_size(user_data, fix)
    return user_data


def check_size(user_data: str, fix: str) -> None:
    """Raise UsageError, with this fix, if the user-data is longer than a provider takes."""
    size = len(user_data.encode())
    if size > MAX_BYTES:
        raise UsageError(
            f"the user-data is {size} bytes and providers take {MAX_BYTES} at most; {fix}"
        )


def _spec_for_role(cluster: Cluster, role: Role) -> Spec:
    """Return the spec for one role. It omits `agent`, which is not needed after installation."""
    restore = cluster.restore if role == "server" else Restore()
    return dataclasses.replace(spec.for_role(cluster, role), agent=Agent(), restore=restore)


@functools.lru_cache(maxsize=2)  # `bootstrap` checks the text of each role, and then reads it
def parse_files(user_data: str) -> tuple[StagedFile, ...]:
    """Return the files of `staged_files` in our user-data, also if the owner's was merged in.

    Raises SpecError, LookupError, TypeError or ValueError for any other text.
    """
    config = load_yaml(user_data)
    if isinstance(config, list):  # a #cloud-config-archive, whose last part is ours
        config = load_yaml(str(config[-1]["content"]))
    files = []
    for entry in config["write_files"]:
        if is_staged_path(entry["path"]):
            mode = int(entry["permissions"], 8)
            files.append(StagedFile(entry["path"], mode, entry["content"]))
    if not files:
        raise ValueError("it has no files of nodeagent")
    return tuple(files)


def is_staged_path(path: str) -> bool:
    """Whether `staged_files` may have a file with this path."""
    file = PurePosixPath(path)
    return file.is_relative_to(paths.USER_DATA_FILES) or str(file) == str(paths.CLOUD_INIT_SCRIPT)


def load_yaml(user_data: str) -> Any:
    """Return the value in user-data as cloud-init reads it; raises SpecError."""
    return document.load(user_data, "the user-data", file_limits.ANY_YAML, document.StandardLoader)


def dump_yaml(config: object) -> str:
    """Return the YAML of user-data, without its header."""
    return yaml.dump(config, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000)


class _Dumper(yaml.SafeDumper):
    """Writes texts of several lines as literal blocks, so that people can read the files."""


def _represent_string(dumper: _Dumper, text: str) -> yaml.Node:
    style = "|" if "\n" in text else None
    return dumper.represent_scalar(document.STRING_TAG, text, style=style)


_Dumper.add_representer(str, _represent_string)
