"""What `diagnose` sees of a machine, given by a test as tables.

tests/contract/test_probes.py checks that `FakeProbes` behaves like the real probes.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from nodeagent.core.errors import HostError
from nodeagent.machine.probes.protocol import (
    COMMAND_TIMEOUT_S,
    ContainerRun,
    HttpResponse,
    NetworkSetup,
    Packet,
    PacketResult,
    Space,
    Stat,
    WriteTarget,
)

_NOW = 1.7e9  # in seconds since 1970


def _times() -> dict[str, Any]:
    return {"now": _NOW, "uptime_s": 1000.0, "up_s": 1000.0, "is_synced": True}


@dataclass
class FakeProbes:
    """Implements `Probes` from tables.

    What is in no table is absent: files are None, ports are closed. A command or a URL that is in
    no table raises HostError, as a real one does that does not exist.
    """

    files: dict[str, str] = field(default_factory=dict)
    stats: dict[str, Stat] = field(default_factory=dict)  # by default they follow from `files`
    file_systems: dict[str, Space] = field(default_factory=dict)
    pipes: dict[str, int] = field(default_factory=dict)  # their unread bytes, by path
    commands: dict[tuple[str, ...], str] = field(default_factory=dict)  # outputs, by first words
    answers: dict[str, HttpResponse | str] = field(
        default_factory=dict
    )  # by URL; a str is an error
    connections: dict[tuple[str, int], str] = field(default_factory=dict)  # to (address, port)
    size_limits: dict[str, tuple[int, int, str]] = field(default_factory=dict)  # by peer
    served_certificates: dict[tuple[str, int], str] = field(default_factory=dict)
    dns_answers: dict[tuple[str, str], str] = field(default_factory=dict)  # by (name, record kind)
    parsed_certificates: dict[str, list[dict[str, Any]]] = field(default_factory=dict)  # by PEM
    boltdb_errors: dict[str, str] = field(default_factory=dict)  # by path
    key_pairs: dict[str, dict[str, bool]] = field(default_factory=dict)  # by PEM
    times: dict[str, Any] = field(default_factory=_times)
    network_interfaces: dict[str, dict[str, Any]] = field(default_factory=dict)
    listening_ports: list[dict[str, Any]] = field(default_factory=list)
    resolved: dict[str, str] = field(default_factory=dict)  # by name; what is wrong, or ""
    name_addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)
    container_run: ContainerRun | None = None
    unwritable: dict[str, str] = field(default_factory=dict)  # why, by the path
    path_errors: dict[int, str] = field(default_factory=dict)  # why, by the published port
    machine_name: str = "server1"
    runs_as_root: bool = True
    timeout_factor: float = 1.0

    def read(self, path: str, max_bytes: int = 262_144) -> str | None:
        text = self.files.get(path)
        return None if text is None else text[:max_bytes]

    def tail(self, path: str, max_bytes: int = 65_536) -> str | None:
        text = self.files.get(path)
        return None if text is None else text[-max_bytes:]

    def boltdb_error(self, path: str) -> str:
        return self.boltdb_errors.get(path, "")

    def glob(self, pattern: str) -> tuple[str, ...]:
        depth = pattern.count("/")  # a wildcard does not match a slash
        paths = [path for path in {*self.files, *self.stats} if path.count("/") == depth]
        return tuple(sorted(path for path in paths if fnmatch.fnmatchcase(path, pattern)))

    def stat(self, path: str) -> Stat | None:
        if path in self.stats:
            return self.stats[path]
        text = self.files.get(path)
        return None if text is None else Stat(0o644, 0, len(text), _NOW - 1000)

    def space(self, path: str) -> Space | None:
        return self.file_systems.get(path)

    def unread_bytes(self, path: str) -> int:
        return self.pipes.get(path, 0)

    def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Return the output of the longest beginning of the command that `commands` has."""
        for length in range(len(command), 0, -1):
            if command[:length] in self.commands:
                return self.commands[command[:length]]
        raise HostError("run", " ".join(command), "No such file or directory")

    def version_output(self, program: str) -> str:
        return self.run(program, "--version")

    def get(
        self, url: str, headers: Mapping[str, str] | None = None, timeout_s: float = 0.4
    ) -> HttpResponse:
        answer = self.answers.get(url, "refused")
        if isinstance(answer, str):
            raise HostError("ask", url, answer)
        return answer

    def connect(self, address: str, port: int, timeout_s: float = 0.4) -> str:
        return self.connections.get((address, port), "refused")

    def size_limit(
        self, address: str, peer: str, port: int, *, is_encrypted: bool
    ) -> tuple[int, int, str] | None:
        return self.size_limits.get(peer)

    def served_certificate(self, address: str, port: int, timeout_s: float = 0.4) -> str:
        if (address, port) not in self.served_certificates:
            raise HostError("ask for a certificate", f"{address}:{port}", "refused")
        return self.served_certificates[address, port]

    def query_dns(
        self, server: str, port: int, name: str, kind: str, timeout_s: float = 0.4
    ) -> str:
        return self.dns_answers.get((name, kind), "NXDOMAIN")

    def resolve(self, name: str) -> str:
        return self.resolved.get(name, "Name or service not known")

    def addresses(self, name: str) -> tuple[str, ...]:
        if name not in self.name_addresses:
            raise HostError("resolve", name, "Name or service not known")
        return self.name_addresses[name]

    def run_container(self, timeout_s: float, targets: object = None) -> ContainerRun | None:
        return self.container_run

    def write(self, targets: Sequence[WriteTarget], timeout_s: float = 3.0) -> list[str]:
        return [self.unwritable.get(target.path, "") for target in targets]

    def probe_paths(self, setup: NetworkSetup) -> list[str]:
        return [self.path_errors.get(path.port, "") for path in setup.paths]

    def probe_packets(
        self, setup: NetworkSetup, packets: Sequence[Packet], attempts: Sequence[Sequence[str]]
    ) -> PacketResult:
        """Only the kernel knows: tests/contract/test_firewall.py."""
        raise HostError("copy", "the firewall", "there is no kernel")

    def certificates(self, pem: str) -> list[dict[str, Any]]:
        return self.parsed_certificates[pem]

    def verify_certificate(self, pem: str, authorities: str) -> dict[str, bool]:
        return self.key_pairs.get(pem, {"has_key": True, "is_signed": True})

    def clock(self) -> dict[str, Any]:
        return dict(self.times)

    def wait(self, seconds: float) -> None:
        self.times = {**self.times, "now": self.times["now"] + seconds}

    def interfaces(self) -> dict[str, dict[str, Any]]:
        return self.network_interfaces

    def listeners(self) -> list[dict[str, Any]]:
        return self.listening_ports

    def hostname(self) -> str:
        return self.machine_name

    def is_root(self) -> bool:
        return self.runs_as_root


RUNS = {
    "LoadState": "loaded",
    "ActiveState": "active",
    "Result": "success",
    "NRestarts": "0",
}


def shown(**units: dict[str, str]) -> dict[tuple[str, ...], str]:
    """What `systemctl show` prints of these services, as a command of FakeProbes."""
    paragraphs = []
    for name, properties in units.items():
        lines = [f"Id={name}.service"]
        lines += [f"{key}={value}" for key, value in properties.items()]
        paragraphs.append("\n".join(lines))
    return {("systemctl", "show"): "\n\n".join(paragraphs)}
