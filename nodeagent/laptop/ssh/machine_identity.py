"""Asks a machine who it is: its names, its addresses, and the cluster that it is a node of."""

from __future__ import annotations

from dataclasses import field
from functools import cached_property

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.sanitize_output import one_line
from nodeagent.laptop.bootstrap.machine_facts import top_level_value
from nodeagent.laptop.directory import fingerprints
from nodeagent.machine.model import short_hostname
from nodeagent.machine.protocols import RemoteShell

TIMEOUT_S = 20.0  # ssh connects within 10 s
# Runs on a machine by `python3 -`, changes nothing, and prints the fields of MachineIdentity as
# JSON. It reads only files that every release has, and needs neither the agent nor the Engine.
IDENTITY_SCRIPT = f"""{fingerprints.OF_SECRETS_SOURCE}
import os, subprocess
def read(path):
    try:
        return open(path, "rb").read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return b""
def as_text(data):
    is_utf16 = data[:2] in (b"\\xff\\xfe", b"\\xfe\\xff")
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")
try:
    cards = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"], timeout=5))
except (OSError, ValueError, subprocess.SubprocessError):
    cards = []
print(json.dumps({{
    "hostname": os.uname().nodename,
    "addresses": [entry["local"] for card in cards for entry in card.get("addr_info", ())],
    "spec": as_text(read("{paths.SPEC}")),
    "identity_json": as_text(read("{paths.IDENTITY}")),
    "fingerprints": of_secrets(read("{paths.SECRETS}")),
}}))
"""


@frozen_dataclass
class MachineIdentity:
    """What a machine says of itself. A text is "" if it has no such file."""

    hostname: str
    addresses: tuple[str, ...] = ()
    spec: str = field(default="", repr=False)
    identity_json: str = ""  # the agent's record of the cluster and the name that it joined with
    fingerprints: tuple[str, ...] = ()

    @property
    def is_node(self) -> bool:
        return bool(self.spec or self.identity_json)

    @property
    def name(self) -> str:
        """Its host name, in the form that names a node, and safe to print."""
        return short_hostname(one_line(self.hostname[:64]))

    @cached_property
    def names(self) -> set[str]:
        """Its name now, and the one that the agent has recorded, if it was renamed since."""
        return {self.name, top_level_value(self.identity_json, "hostname")} - {""}

    @cached_property
    def clusters(self) -> set[str]:
        """The cluster's name in its spec, and in the agent's record, as far as they can be read."""
        return self._values_of("cluster")

    @cached_property
    def has_security_off(self) -> bool:
        return bool(self._values_of("security") & {"off", "false"})

    def _values_of(self, key: str) -> set[str]:
        return {top_level_value(text, key) for text in (self.spec, self.identity_json)} - {""}


def ask(client: RemoteShell, login: str) -> MachineIdentity:
    """Return who answers at this login; raises HostError."""
    result = client.call(login, "python3 -", stdin=IDENTITY_SCRIPT.encode(), timeout_s=TIMEOUT_S)
    if result.exit_code != 0:
        raise HostError("inspect", login, one_line(result.last_line[:200]))
    identity = json_records.parse(MachineIdentity, result.output)
    if identity is None:
        raise HostError("inspect", login, f"unclear answer: {one_line(result.output[:200])}")
    return identity
