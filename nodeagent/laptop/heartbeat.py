"""Reads the heartbeat URL from the cluster directory, and stores it in the cluster."""

from __future__ import annotations

import hashlib
import re

from nodeagent.core import paths
from nodeagent.core.advice import Say, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Problem, Secret, SpecError
from nodeagent.laptop.directory.directory import HEARTBEAT_FILE_NAME, ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.restic_credentials import DIGEST_SCRIPT
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S
from nodeagent.machine.protocols import RemoteShell
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import document
from nodeagent.spec.keys import Cluster

# $1 is the prefix of the heartbeat's keys, and $2 is the key for the URL, or "". Deleting the
# record of the last check makes the next check due immediately.
STORE_SCRIPT = f"""set -e
{paths.LAUNCHER} consul kv delete -recurse "$1"
[ -z "$2" ] || {paths.LAUNCHER} consul kv put "$2" -
"""


def read_url(directory: ClusterDirectory) -> Secret | None:
    """Return the URL; "" turns the heartbeat off. Raises SpecError.

    Returns None if the file does not exist, as in a fresh git clone.
    """
    file = directory.path / HEARTBEAT_FILE_NAME
    if not directory.files.exists(file):
        return None
    url = document.read(file).strip()
    if url and not re.fullmatch(r"https?://[^\s/]\S{0,2000}", url):
        hint = "write one line, such as https://hc-ping.com/YOUR-UUID, or leave the file empty"
        raise SpecError((Problem(str(file), None, "", "is not an address", hint),))
    return Secret(url)


def push_url(
    url: Secret | None,
    directory: ClusterDirectory,
    cluster: Cluster,
    shell: RemoteShell,
    server: Target,
    say: Say,
    *,
    is_plan: bool = False,
) -> bool:
    """Store the URL if it has changed, and return whether it has. Raises HostError."""
    if url is None:
        return False
    keys, text = KvKeys(cluster.key_prefix), url.reveal()
    stored = shell.run(server.ssh, DIGEST_SCRIPT, keys.heartbeat_url, timeout_s=COMMAND_TIMEOUT_S)
    printed = f"{text}\n" if text else ""  # by `consul kv get`
    if hashlib.sha256(printed.encode()).hexdigest() in stored:
        return False
    if is_plan:
        say(f"The heartbeat would {'get a new address' if text else 'be turned off'}.")
        return True
    directory.ignore_keys(say)
    arguments = (keys.heartbeat, keys.heartbeat_url if text else "")
    shell.run(
        server.ssh, STORE_SCRIPT, *arguments, stdin=text.encode(), timeout_s=COMMAND_TIMEOUT_S
    )
    status = shell_command("nodeagent", "status", directory.path)
    say(
        advise("The heartbeat has a new address. To see its calls:", status)
        if text
        else "The heartbeat is off."
    )
    return True
