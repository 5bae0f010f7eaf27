"""Keeps the user-data and the keys in the cluster directory up to date.

Every command that deletes the keys on a machine calls `save_before_reset` first.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from nodeagent.core import json_text, paths
from nodeagent.core.advice import Line, Say, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError, Secret, SpecError
from nodeagent.laptop.directory.directory import SECRETS_FILE_NAME, ClusterDirectory
from nodeagent.laptop.directory.fingerprints import fingerprints_of_secrets
from nodeagent.laptop.directory.key_files import replace_user_data
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.installer import SshInstaller
from nodeagent.laptop.ssh.installer_on_node import read_secrets
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.laptop.user_data import engine_source, parse_files, render
from nodeagent.machine.protocols import Pki
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys import Agent, Cluster
from nodeagent.spec.spec import Role, Spec


def renew_user_data(
    directory: ClusterDirectory,
    installer: SshInstaller,
    server: Target,
    pki: Pki,
    fetched: str = "",
) -> str:
    """Save this server's current user-data and keys; return the user-data for servers.

    The user-data for servers contains everything that the workers' user-data is derived from, and
    is written last. The workers' user-data is therefore fetched only if the servers' has changed.
    `fetched` is the user-data for servers, if the caller already has it.
    """
    for_servers = fetched or fetch_user_data(directory, installer, server, "server")
    server_file = directory.user_data_file("server")
    worker_file = directory.user_data_file("worker")
    texts = {server_file: directory.with_own_cloud_config(for_servers)}
    is_current = directory.files.read(server_file) == texts[server_file]
    if not is_current or not directory.files.exists(worker_file):
        for_workers = fetch_user_data(directory, installer, server, "worker")
        texts = {worker_file: directory.with_own_cloud_config(for_workers), **texts}
    directory.ignore_keys(installer.say)
    _renew_secrets(directory, secrets_in_user_data(for_servers), pki, installer.say)
    replace_user_data(texts, directory.files)
    return for_servers


def fetch_user_data(
    directory: ClusterDirectory, installer: SshInstaller, server: Target, role: Role
) -> str:
    """Return a server's user-data, without the settings from that server's file in nodes/."""
    user_data = installer.fetch_user_data(server, role)
    own_sections = set(directory.node_yaml(server.name).content or ())
    if not own_sections:
        return user_data
    source = f"the user-data of {server.name}"
    node = spec.parse(_staged_text(user_data, "node.yaml"), source, Spec)
    shared = directory.cluster_yaml().parse_for(node)
    values = {
        field.name: getattr(shared if field.name in own_sections else node, field.name)
        for field in dataclasses.fields(Cluster)
    }
    try:
        values["agent"] = Agent(
            sha256=json_text.parse(_staged_text(user_data, "bootstrap.json")).get("sha256")
        )
    except (ValueError, AttributeError) as error:
        raise HostError("read", source, "it names no release") from error
    keys = secrets_in_user_data(user_data)
    return render(
        Cluster(**values),
        role,
        Secret(keys) if keys else None,
        engine_source(parse_files(user_data)),
    )


def secrets_in_user_data(user_data: str) -> str:
    """Return the text of secrets.json; "" for a cluster without security."""
    return _staged_text(user_data, SECRETS_FILE_NAME)


def _staged_text(user_data: str, name: str) -> str:
    path = str(paths.USER_DATA_FILES / name)
    return next((file.text for file in parse_files(user_data) if file.path == path), "")


# -- Saving the keys


def _renew_secrets(directory: ClusterDirectory, servers_text: str, pki: Pki, say: Say) -> None:
    """Save a server's secrets.json, unless the directory has the same or a newer one.

    An unreadable file is first kept under another name. Raises RefusedError if the directory has
    the key of another cluster.
    """
    servers_keys = _parse(servers_text, pki)
    if servers_keys is None:
        return
    file = directory.secrets_file
    own_text = directory.files.read(file)
    own_keys = _parse(own_text or "", pki)
    if own_keys is not None and own_keys.cluster_key != servers_keys.cluster_key:
        raise directory.other_key_error()
    directory.ignore_keys(say)
    directory.record_fingerprints(fingerprints_of_secrets(servers_text))
    if own_text is not None and own_keys is None:
        old_file = directory.unused_name(file)
        directory.files.write(old_file, own_text, 0o600)
        say(f"{file} could not be read: it is kept as {old_file}, and fetched from a server")
    if own_keys is None or own_keys.serial < servers_keys.serial:
        directory.files.write(file, servers_text, 0o600)


def save_before_reset(
    directory: ClusterDirectory, shell: CheckedShell, machines: Sequence[Target], pki: Pki
) -> list[Line]:
    """Copy these machines' keys to the directory, and verify the copy; return any notices.

    Raises RefusedError if a machine has a cluster key that the directory still lacks. A machine
    that is listed as a worker may have the key, because roles can be edited, but nothing that it
    sends is stored.
    """
    notices: list[Line] = []
    texts = {}
    for machine in machines:
        text = shell.node(machine).call(read_secrets)
        texts[machine] = text if cluster_secrets.has_cluster_key(text) else ""
        if machine.role == "server":
            _renew_secrets(directory, texts[machine], pki, notices.append)
    saved = read(directory, pki)
    for machine, text in texts.items():
        if text and (saved is None or not _is_copy(saved, text, directory)):
            copy = machine.login.command_line(f"cat {paths.SECRETS}")
            raise RefusedError(
                f"{machine.name} may have the last copy of the cluster's key, which could not be "
                f"saved in {directory.secrets_file}: put an intact copy there, with mode 600. This "
                f"shows what {machine.name} has:",
                copy,
            )
    return notices


def _is_copy(saved: ServerSecrets, machines_text: str, directory: ClusterDirectory) -> bool:
    """Whether the saved key is the machine's; if its file is damaged, by the fingerprints."""
    if saved.cluster_key.reveal() in machines_text:
        return True
    is_recorded = directory.fingerprints_source() == directory.fingerprints_file
    return is_recorded and not directory.has_other_key()


def read(directory: ClusterDirectory, pki: Pki) -> ServerSecrets | None:
    """Return the keys in the directory; None if it has none that can be read."""
    return _parse(directory.files.read(directory.secrets_file) or "", pki)


def are_secrets_saved(directory: ClusterDirectory, pki: Pki) -> bool:
    """Whether the directory has its cluster's key, and so can decrypt the cluster's backups."""
    return read(directory, pki) is not None and not directory.has_other_key()


def describe_for_backup(directory: ClusterDirectory, pki: Pki) -> Line:
    """Return a sentence about the key that decrypts a cluster backup that was just downloaded."""
    file = directory.secrets_file
    if directory.has_security_off():
        return "the cluster has no security, so anybody who has this file can read it"
    if are_secrets_saved(directory, pki):
        return f"it is encrypted: keep {file}, which decrypts it"
    return advise(
        f"it is encrypted, and {file} does not have the key that decrypts it. This fetches the "
        f"key from a server:",
        shell_command("nodeagent", "bootstrap", directory.path),
    )


def _parse(text: str, pki: Pki) -> ServerSecrets | None:
    try:
        keys = cluster_secrets.parse(text, SECRETS_FILE_NAME, "server", pki)
    except SpecError:
        return None
    assert isinstance(keys, ServerSecrets)
    return keys
