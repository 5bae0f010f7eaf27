"""The protocol by which `diagnose` looks at a machine, and the plain data that it gets.

It is apart from `protocols.py` because `diagnose` works where the rest may not: as any user,
without a spec, on a machine that hangs. So each probe has a short time-out of its own, and may ask
any program, port or socket, while steps ask only what they need. `adapters/probes.py` looks at this
machine; the tests of checks have one made of tables.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from nodeagent.machine.model import JsonObject

# Programs start slowly on a busy machine, which is the kind that `diagnose` is asked about.
COMMAND_TIMEOUT_S = 1.0


@dataclass(frozen=True)
class Stat:
    """A file or directory. If the path is a symbolic link, this is what the link leads to."""

    mode: int  # permission bits
    uid: int
    size_bytes: int
    mtime_s: float  # since 1970
    is_directory: bool = False
    link: str = ""  # the link's own text, if the path is one


@dataclass(frozen=True)
class Space:
    """A file system."""

    size_bytes: int
    free_bytes: int  # for users other than root, who has a reserve
    files: int  # how many inodes it has; 0 if it has no such limit
    free_files: int
    is_read_only: bool = False


@dataclass(frozen=True)
class Answer:
    """What an HTTP server answered, whatever the status."""

    status: int
    headers: Mapping[str, str]  # names in lower case
    body: Any  # decoded if the server calls it JSON, else text


@dataclass(frozen=True)
class Place:
    """A directory that somebody has to be able to use."""

    path: str
    source: str = ""  # of a container's: the path of this machine that it is to be
    uid: int = 0
    gid: int = 0
    is_written: bool = True


@dataclass(frozen=True)
class Way:
    """A container on a bridge, and a TCP port that it publishes; with 0, its own way out."""

    bridge: str
    address: str
    inside: int = 0
    port: int = 0


@dataclass(frozen=True, kw_only=True)
class Stage:
    """As much of this machine's network as decides whether others and containers meet."""

    card: str  # the interface at which other machines are
    address: str  # of this machine there, such as 10.0.0.1/16
    outsider: str  # the address of one of them
    bridges: Mapping[str, str]  # this machine's address on each, likewise
    settings: Mapping[str, str]  # by their paths below /proc/sys/
    rules: Mapping[str, str]  # by the command that loads them
    ways: Sequence[Way]


class Probes(Protocol):
    """Ways to look at this machine; none of them changes anything.

    What is absent is None or empty. What cannot be looked at raises HostError, and what only root
    may look at raises PermissionError, which is no fault of the machine's.

    Every call ends within its `timeout_s`, multiplied by `patience`.
    """

    patience: float  # 1.0; more on a machine that has more to do than its processors can

    def read(self, path: str, most_bytes: int = 262_144) -> str | None:
        """Return the beginning of a file."""

    def tail(self, path: str, most_bytes: int = 65_536) -> str | None:
        """Return the end of a file."""

    def database_trouble(self, path: str) -> str:
        """Return why a bolt database cannot be opened; "" if it can, or is not there."""

    def glob(self, pattern: str) -> tuple[str, ...]:
        """Return the paths that match a shell pattern, sorted."""

    def stat(self, path: str) -> Stat | None: ...
    def space(self, path: str) -> Space | None:
        """Describe the file system on which a path is."""

    def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Return a program's standard output; raises HostError if it fails or is not installed."""

    def version_output(self, program: str) -> str:
        """Return what a program prints for --version; raises HostError as `run` does."""

    def get(
        self, url: str, headers: Mapping[str, str] | None = None, timeout_s: float = 0.4
    ) -> Answer:
        """Send a GET request to `http://HOST:PORT/PATH`, or to `unix:SOCKET:/PATH`.

        Without an answer, the cause of the HostError is `refused`, `timeout`, `unreachable` or
        `absent` (there is no such socket), or what the system said.
        """

    def connect(self, address: str, port: int, timeout_s: float = 0.4) -> str:
        """Try a TCP connection: connected | refused | timeout | unreachable | the error's text."""

    def served_certificate(self, address: str, port: int, timeout_s: float = 0.4) -> str:
        """Return the certificate that a TLS server shows, in PEM, whoever signed it."""

    def ask_dns(self, server: str, port: int, name: str, kind: str, timeout_s: float = 0.4) -> str:
        """Ask a DNS server for records of this kind, such as A or SRV.

        Returns the answers, sorted and separated by spaces, or why there are none: NXDOMAIN,
        SERVFAIL, timeout, refused, …
        """

    def resolve(self, name: str) -> str:
        """Look a name up as any program does: "" if it has an address, else the resolver's words.

        This alone has no time-out but the resolver's own.
        """

    def write(self, places: Sequence[Place], timeout_s: float = 3.0) -> list[str]:
        """Try to write a file without a name in each place; return what is wrong there, or ""."""

    def rehearse(self, stage: Stage) -> list[str]:
        """Try each way on a copy of the network; return what is wrong with it, or ""."""

    def certificates(self, pem: str) -> list[JsonObject]:
        """Describe each certificate in a text.

        Keys: subject and issuer (as `O=a,OU=b,CN=c`), names, not_before and not_after (in s since
        1970).
        """

    def pairs(self, pem: str, authorities: str) -> dict[str, bool]:
        """Examine the first certificate in a text.

        Keys: has_key (the text has its private key, too) and is_signed (by one of `authorities`).
        """

    def clock(self) -> JsonObject:
        """Return the machine's times.

        Keys: now (in s since 1970); is_synced (by adjtimex(2); None if that is refused); up_s, for
        how long this machine runs; uptime_s, the clock by which systemd gives its times. The two
        differ in a container, which has its host's clock, and after a suspension.
        """

    def interfaces(self) -> dict[str, JsonObject]:
        """Return the network interfaces by name, with addresses (`10.0.0.1/16`), mtu and is_up."""

    def listeners(self) -> list[JsonObject]:
        """Return the ports that are listened on.

        Keys: protocol (tcp or udp), address, port, program and pid (0 if that is not known).
        """

    def hostname(self) -> str:
        """Return the host name as the kernel has it."""

    def is_root(self) -> bool: ...
