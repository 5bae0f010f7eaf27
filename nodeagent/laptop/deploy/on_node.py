"""Reads what `deploy` needs from a server.

It runs there as a standalone script: machine/ssh/remote_programs.py describes what it may use.
"""

import hmac
import json
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.ssh.remote_programs import ask_engine, read_text


def stored_files() -> "dict[str, Any]":
    """Return the labels of the Swarm's configs and secrets, and the key for their digests.

    That key is derived from the cluster key, which only servers have and no rotation changes.
    """
    # This runs as a script on a server, which cannot import our own JSON parser.
    secrets = json.loads(read_text(paths.SECRETS) or "{}")  # noqa: TID251
    seed = secrets.get("cluster_key") or ask_engine("/swarm")["ID"]
    found: dict[str, Any] = {"key": hmac.new(seed.encode(), b"deploy", "sha256").hexdigest()}
    for section in ("configs", "secrets"):
        specs = [each["Spec"] for each in ask_engine(f"/{section}")]
        found[section] = {spec["Name"]: spec.get("Labels") or {} for spec in specs}
    return found
