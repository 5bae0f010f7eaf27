"""The protocol through which `diagnose` inspects a machine, and the plain data that it returns.

It is separate from `machine/protocols.py` because `diagnose` has to work where other code does not:
as any user, without a spec, and on a machine that hangs. So each probe has a short timeout of its
own, and can reach any program, port or socket, while steps can make only the calls that they need.
`local_probes.py` implements it for this machine; the tests of checks use a fake made of tables.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Any, Protocol

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject

# The label of the container that `run_container` starts. Its value is the caller's process id.
PROBE_LABEL = "nodeagent.probe"


# Programs start slowly on a busy machine, and that is where `diagnose` is often run.
COMMAND_TIMEOUT_S = 1.0


NETWORK_TIMEOUT_S = 0.4  # for a name server, a connection or a request, unless a source sets more


@frozen_dataclass
class Stat:
    """A file or directory. If the path is a symbolic link, this describes the link's target."""

    mode: int  # permission bits
    uid: int
    size_bytes: int
    mtime_s: float  # since 1970
    is_directory: bool = False
    link: str = ""  # the link's own text, if the path is one
    device: int = 0  # of its file system
    inode: int = 0

    def is_same_file(self, other: Stat) -> bool:
        return bool(self.inode) and (self.device, self.inode) == (other.device, other.inode)


@frozen_dataclass
class Space:
    """A file system."""

    size_bytes: int
    free_bytes: int  # for users other than root, who has a reserve
    files: int  # how many inodes it has; 0 if it has no such limit
    free_files: int
    is_read_only: bool = False


@frozen_dataclass
class HttpResponse:
    """An HTTP response, with any status."""

    status: int
    headers: Mapping[str, str]  # names in lower case
    body: Any  # decoded if the content type is JSON, else text


@frozen_dataclass
class WriteTarget:
    """A directory or socket that a user must be able to write to, or only to read."""

    path: str
    uid: int = 0
    gid: int = 0
    is_written: bool = True


@frozen_dataclass
class NetworkPath:
    """The path to a bridged container's published TCP port; with port 0, its outbound path."""

    bridge: str
    address: str  # the container's
    container_port: int = 0  # the port in the container
    port: int = 0  # the published port


@frozen_dataclass(kw_only=True)
class NetworkSetup:
    """The network settings that decide whether containers and other machines reach each other."""

    interface: str  # the interface that leads to other machines
    address: str  # of this machine there, such as 10.0.0.1/16
    bridges: Mapping[str, str]  # this machine's address on each, likewise
    rules: Mapping[str, str]  # firewall rules, by the command that loads them
    other_interfaces: Sequence[str] = ()  # their names, which rules may refer to
    settings: Mapping[str, str] = field(default_factory=dict)  # sysctls, by paths below /proc/sys/
    # Only for `probe_paths`:
    remote_address: str = ""  # the address of one of those machines
    paths: Sequence[NetworkPath] = ()


@frozen_dataclass
class Packet:
    """The first packet of a connection to, from or through this machine."""

    protocol: str  # tcp | udp
    port: int  # of the destination
    source: str
    destination: str
    bridge: str = ""  # by which it arrives from a container, or `lo`; "": it is another machine's
    is_forwarded: bool = False  # it leads from a container to another machine


@frozen_dataclass
class PacketResult:
    """Which packets a copy of the firewall drops."""

    dropped: frozenset[Packet] = frozenset()
    rules: Sequence[str] = ()  # the iptables rules that have dropped a packet
    dropped_after: Sequence[frozenset[Packet]] = ()  # for each attempt, until nothing is dropped


@frozen_dataclass
class NetworkTargets:
    """What a test container has to reach from the default bridge; "" is left out."""

    name: str = ""  # to resolve
    peer: str = ""  # the address of another machine
    port: int = 0  # a TCP port that is open there


# The exit codes of a test container that could not signal its child, or reach a target.
NO_SIGNAL, NO_NAME, NO_PEER = 101, 102, 103


@frozen_dataclass(kw_only=True)
class ContainerRun:
    """The last stage that a test container has reached."""

    stage: str  # create | start | end
    is_late: bool = False  # the Engine has not finished that stage in time
    status: int = 0  # of the Engine's response, if it is an error
    error: str = ""  # its message
    exit_code: int = 0


class Probes(Protocol):
    """Inspects this machine; no method leaves anything changed.

    A missing object is returned as None or as an empty value. A failed inspection raises HostError.
    An object that only root may read raises PermissionError, which is not a fault of the machine.

    Every call ends within its `timeout_s`, multiplied by `timeout_factor`.
    """

    timeout_factor: float  # 1.0; more on a machine whose CPUs are overloaded

    def read(self, path: str, max_bytes: int = 262_144) -> str | None:
        """Return the beginning of a file."""

    def tail(self, path: str, max_bytes: int = 65_536) -> str | None:
        """Return the end of a file."""

    def boltdb_error(self, path: str) -> str:
        """Return why a BoltDB file cannot be opened; "" if it can, or is not there."""

    def glob(self, pattern: str) -> tuple[str, ...]:
        """Return the paths that match a shell pattern, sorted."""

    def stat(self, path: str) -> Stat | None: ...
    def space(self, path: str) -> Space | None:
        """Describe the file system that contains a path."""

    def unread_bytes(self, path: str) -> int:
        """Return the bytes that wait in the pipe behind /proc/PID/fd/N; 0 if it is not a pipe."""

    def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Return a program's standard output; raises HostError if it fails or is not installed."""

    def version_output(self, program: str) -> str:
        """Return what a program prints for --version; raises HostError as `run` does."""

    def get(
        self,
        url: str,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = NETWORK_TIMEOUT_S,
    ) -> HttpResponse:
        """Send a GET request to `http://HOST:PORT/PATH`, or to `unix:SOCKET:/PATH`.

        Without a response, the cause of the HostError is `refused`, `timeout`, `unreachable`,
        `absent` (there is no such socket), or the system's error message. A request for `/v1/…` on
        127.0.0.1 is sent only if the server has proved to be Consul. Redirects are not followed.
        """

    def connect(self, address: str, port: int, timeout_s: float = NETWORK_TIMEOUT_S) -> str:
        """Try a TCP connection: connected | refused | timeout | unreachable | the error's text."""

    def size_limit(
        self, address: str, peer: str, port: int, *, is_encrypted: bool
    ) -> tuple[int, int, str] | None:
        """Send a packet of full size from this address to the port of a peer's Consul gossip.

        If only smaller packets arrive, which takes up to 5 s to measure, returns the full size, the
        largest size that arrives, and the outgoing interface. Otherwise returns None.
        """

    def served_certificate(
        self, address: str, port: int, timeout_s: float = NETWORK_TIMEOUT_S
    ) -> str:
        """Return the certificate that a TLS server presents, in PEM, whoever signed it."""

    def query_dns(
        self, server: str, port: int, name: str, kind: str, timeout_s: float = NETWORK_TIMEOUT_S
    ) -> str:
        """Query a DNS server for records of this kind, such as A or SRV.

        Returns the answers, sorted and separated by spaces, or why there are none: NXDOMAIN,
        SERVFAIL, timeout, refused, …
        """

    def resolve(self, name: str) -> str:
        """Resolve a name as any program does: "" if it has an address, else the error message.

        This method and `addresses` have no timeout, other than the resolver's own.
        """

    def addresses(self, name: str) -> tuple[str, ...]:
        """Return a name's IPv4 addresses from the system's resolver; raises HostError if none."""

    def run_container(
        self, timeout_s: float, targets: NetworkTargets | None = None
    ) -> ContainerRun | None:
        """Run a container without an image, which has PROBE_LABEL and is removed when it ends.

        It signals a child process. Only with `targets` it has a network, and then tries them.
        Returns None without root, and while the Engine's unit is not active.
        """

    def write(self, targets: Sequence[WriteTarget], timeout_s: float = 3.0) -> list[str]:
        """Try to write an unnamed file in each target; return an error or "" for each."""

    def probe_paths(self, setup: NetworkSetup) -> list[str]:
        """Test each path in a copy of the network, in namespaces; return an error or "" each."""

    def probe_packets(
        self, setup: NetworkSetup, packets: Sequence[Packet], attempts: Sequence[Sequence[str]]
    ) -> PacketResult:
        """Send packets through a copy of the firewall; raises HostError if the copy cannot be made.

        Dropped packets are sent again after the commands of each attempt, on a fresh copy.
        """

    def certificates(self, pem: str) -> list[JsonObject]:
        """Describe each certificate in a text.

        Keys: subject and issuer (as `O=a,OU=b,CN=c`), names, not_before and not_after (in s since
        1970).
        """

    def verify_certificate(self, pem: str, authorities: str) -> dict[str, bool]:
        """Examine the first certificate in a text.

        Keys: has_key (the text also contains its private key) and is_signed (by one of
        `authorities`).
        """

    def clock(self) -> JsonObject:
        """Return the machine's times.

        Keys: now (in s since 1970); is_synced (by adjtimex(2); None if that is refused); up_s, how
        long this machine has been up; uptime_s, the clock of systemd's timestamps. The two
        differ in a container, which has its host's clock, and after a suspension.
        """

    def wait(self, seconds: float) -> None:
        """Let time pass between two readings of a counter."""

    def interfaces(self) -> dict[str, JsonObject]:
        """Return the network interfaces by name, with addresses (`10.0.0.1/16`), mtu and is_up."""

    def listeners(self) -> list[JsonObject]:
        """Return the ports that are listened on.

        Keys: protocol (tcp or udp), address, port, program and pid (0 if that is not known).
        """

    def hostname(self) -> str:
        """Return the kernel's host name."""

    def is_root(self) -> bool: ...


# -- Timeouts under load

# A daemon that is slow on a busy machine must not be reported as hung. Busy means that some process
# waited for a CPU during half of the last 10 s.
BUSY_PERCENT = 50.0
BUSY_TIMEOUT_FACTOR = 3.0


def timeout_factor_for_pressure(pressure: str) -> float:
    """Return the factor for all timeouts, which depends on how long processes wait for a CPU.

    `pressure` is /proc/pressure/cpu, https://docs.kernel.org/accounting/psi.html; "" where the
    kernel does not measure it.
    """
    waiting = re.match(r"some avg10=([0-9.]+)", pressure)
    if waiting and float(waiting[1]) > BUSY_PERCENT:
        return BUSY_TIMEOUT_FACTOR
    return 1.0


def timeout_factor_for_own_wait(schedstat: str) -> float:
    """Return the factor for a load that has only just begun, which the pressure does not show yet.

    The machine is busy if this process has waited longer for a CPU than it has run. `schedstat` is
    /proc/self/schedstat, https://docs.kernel.org/scheduler/sched-stats.html; "" if there is none.
    """
    times_ns = re.match(r"(?P<running>\d+) (?P<waiting>\d+)", schedstat)
    if times_ns and int(times_ns["waiting"]) > int(times_ns["running"]):
        return BUSY_TIMEOUT_FACTOR
    return 1.0
