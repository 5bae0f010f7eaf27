"""Asks a machine who it is: its names, its addresses, and the cluster that it is a node of."""

from __future__ import annotations

from dataclasses import field
from functools import cached_property

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap.machine_facts import top_level_value
from nodeagent.machine.model import short_hostname
from nodeagent.machine.protocols import RemoteShell
from nodeagent.machine.ssh import remote_programs
from nodeagent.machine.ssh.remote_script import script_for

TIMEOUT_S = 20.0  # ssh connects within 10 s
IDENTITY_SCRIPT = script_for(remote_programs.identity)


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
