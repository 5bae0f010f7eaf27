"""Keeps the cluster's keys in its directory. No verb deletes them on a machine without that."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core import paths
from nodeagent.core.errors import RefusedError, SpecError
from nodeagent.laptop.directory import fingerprints, write_keys_and_user_data
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.timeouts_and_retries import COMMAND_TIMEOUT_S
from nodeagent.machine.protocols import Pki, RemoteShell
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import ServerSecrets

# Prints secrets.json if it has the cluster key, as `secrets_file.has_cluster_key` finds it.
READ_SCRIPT = f"""! grep -qs '"cluster_key"' {paths.SECRETS} || cat {paths.SECRETS}"""


def renew(directory: ClusterDirectory, servers_text: str, pki: Pki) -> str:
    """Write a server's secrets.json, unless the directory has it or a newer one.

    A file that cannot be read is moved away first; the result says so, and is else "". Raises
    RefusedError if the directory has the key of another cluster.
    """
    servers_keys = _parse(servers_text, pki)
    if servers_keys is None:
        return ""
    file = directory.secrets_file
    own_text = directory.files.read(file)
    own_keys = _parse(own_text or "", pki)
    if own_keys is not None and own_keys.cluster_key != servers_keys.cluster_key:
        raise directory.other_key_error()
    directory.ignore_keys_in_git()
    directory.record_fingerprints(fingerprints.of_secrets(servers_text))
    notice = ""
    if own_text is not None and own_keys is None:
        old_file = directory.unused_name(file)
        directory.files.write(old_file, own_text, 0o600)
        notice = f"{file} could not be read: it is kept as {old_file}, and fetched from a server"
    if own_keys is None or own_keys.serial < servers_keys.serial:
        directory.files.write(file, servers_text, 0o600)
    return notice


def save_before_reset(
    directory: ClusterDirectory, shell: RemoteShell, machines: Sequence[Target], pki: Pki
) -> list[str]:
    """Copy the keys of these machines to the directory, and read them back; return any notices.

    Raises RefusedError if one of them has a cluster key that the directory then lacks. A listed
    worker may have it, since a role can be edited, but nothing that it sends is stored.
    """
    notices = []
    texts = {}
    for machine in machines:
        texts[machine] = shell.run(machine.ssh, READ_SCRIPT, timeout_s=COMMAND_TIMEOUT_S)
        if machine.role == "server":
            notices.append(renew(directory, texts[machine], pki))
    saved = read(directory, pki)
    for machine, text in texts.items():
        if text and (saved is None or not _is_copy(saved, text, directory)):
            copy = machine.login.command_line(f"cat {paths.SECRETS}")
            raise RefusedError(
                f"{machine.name} may have the last copy of the cluster's key, which could not be "
                f"saved in {directory.secrets_file}: put an intact copy there, with mode 600. This "
                f"shows what {machine.name} has: {copy}"
            )
    return [notice for notice in notices if notice]


def _is_copy(saved: ServerSecrets, machines_text: str, directory: ClusterDirectory) -> bool:
    """Whether the saved key is the machine's; if its file is damaged, by the fingerprints."""
    if saved.cluster_key.reveal() in machines_text:
        return True
    is_recorded = directory.fingerprints_source() == directory.fingerprints_file
    return is_recorded and not directory.has_other_key()


def read(directory: ClusterDirectory, pki: Pki) -> ServerSecrets | None:
    """Return the keys in the directory; None if it has none that can be read."""
    return _parse(directory.files.read(directory.secrets_file) or "", pki)


def is_saved(directory: ClusterDirectory, pki: Pki) -> bool:
    """Whether the directory has its cluster's key, and so opens that cluster's backups."""
    return read(directory, pki) is not None and not directory.has_other_key()


def describe_for_backup(directory: ClusterDirectory, pki: Pki) -> str:
    """Return what opens a backup of the cluster, which has just been downloaded."""
    file = directory.secrets_file
    if directory.has_security_off():
        return "the cluster has no security, so anybody who has this file can open it"
    if is_saved(directory, pki):
        return f"it is encrypted: keep {file}, which opens it"
    return (
        f"it is encrypted, and {file} does not have the key that opens it. This fetches the key "
        f"from a server: nodeagent bootstrap {directory.path}"
    )


def _parse(text: str, pki: Pki) -> ServerSecrets | None:
    try:
        keys = cluster_secrets.parse(
            text, write_keys_and_user_data.SECRETS_FILE_NAME, "server", pki
        )
    except SpecError:
        return None
    assert isinstance(keys, ServerSecrets)
    return keys
