"""Recognises an ordinary boot, at which `boot.py` would find nothing to do.

The Engine, Consul and the agent all wait for that check, and loading the spec and the steps for it
takes most of its time. So this module imports neither. It never decides that a disk is a copy: any
difference or unclear case is left to `IdentityRecord.is_same_machine`.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError

if TYPE_CHECKING:
    from nodeagent.machine.protocols import Files, HostNetwork


def is_as_recorded(files: Files, network: HostNetwork) -> bool:
    """Whether this machine still has all the ids and the address that identity.json records."""

    def read(path: Path) -> str:
        return (files.read(path) or "").strip()

    try:
        record = json_text.parse(read(paths.IDENTITY))
        addresses = [interface.address.partition("/")[0] for interface in network.interfaces()]
        return (
            record["machine_id"] == read(paths.MACHINE_ID)
            and record["instance"] in ("", read(paths.INSTANCE_ID))
            and record["product"] in ("", read(paths.PRODUCT_UUID))
            and record["address"] in addresses
        )
    except (HostError, ValueError, TypeError, KeyError):
        return False
