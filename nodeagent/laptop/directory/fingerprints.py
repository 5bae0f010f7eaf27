"""Fingerprints of a cluster's keys, by which its directory tells its nodes from those of others.

A server has the cluster key, which no rotation changes. A worker has only the CA's certificate,
which `secrets rotate ca` replaces. So a cluster has a set of fingerprints, and two sets are of the
same cluster if they have one in common. They reveal nothing, and can be kept in git.
"""

from __future__ import annotations

import re

from nodeagent.core import json_text
from nodeagent.machine.ssh import remote_programs

Fingerprints = frozenset[str]  # each is `key SHA256:HEX` or `ca SHA256:HEX`

HEADER = """\
# The fingerprints of the cluster's key and CA, by which nodeagent recognises its nodes.
# They are not secret. Keep this file in git; nodeagent rewrites it.
"""
_FINGERPRINT = re.compile(r"\b(?:key|ca) SHA256:[0-9a-f]{64}\b")


def of_secrets(text: str) -> Fingerprints:
    """Return the fingerprints of a server's or a worker's secrets.json; none if it is damaged."""
    try:
        secrets = json_text.parse(text.removeprefix("\ufeff"))
    except ValueError:
        return frozenset()
    return frozenset(remote_programs.fingerprints_of(secrets))


def has_key(fingerprints: Fingerprints) -> bool:
    """Whether one of them is that of a cluster key."""
    return any(fingerprint.startswith("key ") for fingerprint in fingerprints)


def parse(text: str) -> Fingerprints:
    return frozenset(_FINGERPRINT.findall(text))


def dump(fingerprints: Fingerprints) -> str:
    return HEADER + "".join(f"{each}\n" for each in sorted(fingerprints, reverse=True))
