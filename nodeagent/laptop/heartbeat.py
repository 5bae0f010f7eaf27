"""Reads the heartbeat URL from the cluster directory, and stores it in the cluster."""

from __future__ import annotations

import re

from nodeagent.core.advice import Say, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Problem, Secret, SpecError
from nodeagent.laptop.directory.directory import HEARTBEAT_FILE_NAME, ClusterDirectory
from nodeagent.laptop.heartbeat_on_node import store_heartbeat
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.ssh.remote_programs import run_nodeagent
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import document
from nodeagent.spec.keys import Cluster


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
    shell: CheckedShell,
    server: Target,
    say: Say,
    *,
    is_plan: bool = False,
) -> bool:
    """Store the URL if it has changed, and return whether it has. Raises HostError."""
    if url is None:
        return False
    keys, text = KvKeys(cluster.key_prefix), url.reveal()
    node = shell.node(server, operation="set up")
    stored = node.call(run_nodeagent, ("consul", "kv", "get", keys.heartbeat_url))
    if stored.output.removesuffix("\n") == text:
        return False
    if is_plan:
        say(f"The heartbeat would {'get a new address' if text else 'be turned off'}.")
        return True
    directory.ignore_keys(say)
    node.check(node.call(store_heartbeat, keys.heartbeat, keys.heartbeat_url, text))
    status = shell_command("nodeagent", "status", directory.path)
    say(
        advise("The heartbeat has a new address. To see its calls:", status)
        if text
        else "The heartbeat is off."
    )
    return True
