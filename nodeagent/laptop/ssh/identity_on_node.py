"""Tells which machine answers at a login, before it is sent any other call."""

from __future__ import annotations

import hashlib
import os
from dataclasses import field
from pathlib import Path
from typing import Any

from nodeagent.core import json_text, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.ssh.remote_programs import list_interfaces, read_bytes


@frozen_dataclass
class Identity:
    """What a machine reports about itself. A file's text is "" if the file does not exist."""

    hostname: str
    addresses: tuple[str, ...] = ()
    spec: str = field(default="", repr=False)
    identity_json: str = ""  # the agent's record of the cluster and the name that it joined with
    fingerprints: tuple[str, ...] = ()


def identity() -> Identity:
    """This needs neither the agent nor the Engine."""
    try:
        addresses = tuple(address.partition("/")[0] for _, address in list_interfaces())
    except OSError:
        addresses = ()
    try:
        fingerprints = tuple(fingerprints_of(json_text.parse(_read_as_edited(paths.SECRETS))))
    except ValueError:
        fingerprints = ()
    spec, identity_json = _read_as_edited(paths.SPEC), _read_as_edited(paths.IDENTITY)
    return Identity(os.uname().nodename, addresses, spec, identity_json, fingerprints)


def fingerprints_of(secrets: Any) -> list[str]:
    """Return the fingerprints of the keys in a parsed secrets.json; none if it is damaged."""
    try:
        keys = [("ca", pem) for pem in secrets.get("authorities", ())]
        if "cluster_key" in secrets:
            keys.append(("key", secrets["cluster_key"]))
        return [f"{kind} SHA256:{_digest(key)}" for kind, key in keys]
    except (ValueError, TypeError, AttributeError):
        return []


def _read_as_edited(path: Path) -> str:
    """Like `read_text`, for a file that an editor may have saved as UTF-16 or with a BOM."""
    data = read_bytes(path)
    is_utf16 = data[:2] in (b"\xff\xfe", b"\xfe\xff")
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")


def _digest(key: str) -> str:
    return hashlib.sha256(f"nodeagent {key.strip()}".encode()).hexdigest()
