"""Defines `Host`, and a protocol for each system outside the program.

Steps, operations and changes receive a `Host`, and reach the machine, the cluster and the network
only through it. The adapters in this package implement the protocols, and `local_host.py` puts
them together. `tests/unit/fakes.py` simulates a cluster in memory behind the same protocols, and
`tests/contract` checks that against the real systems. The methods return plain data, which is
defined in `model.py`.

These rules apply to every method, and every adapter has to follow them:

- **Errors.** When an outside system fails, the method raises HostError, `from` the library's own
  error. The loop reports it and tries again in its next round.
- **Absence is not an error.** A missing object is returned as None, "" or an empty collection.
  Removing, stopping or deleting a missing object succeeds, because a change can be applied again
  after a kill.
- **Time.** Every call has a timeout. The loop has to feed systemd's watchdog within 60 s
  (`WatchdogSec` of nodeagent.service), so the calls of a step or a change take less than that. A
  call that can take longer calls `alive` while it makes progress.
- **Queries change nothing.** A method that returns information can be called at any time, in any
  order, and by `plan` on a machine that must stay as it is.
- **Watches.** A method called `watch…` blocks until `stop` is set, and runs in a background thread.
  It recovers from errors automatically and keeps watching.

Consul's protocol is in `consul/protocol.py`, and Docker's protocols are in `docker/protocols.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from threading import Event
from typing import IO, TYPE_CHECKING, Protocol

from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.consul.protocol import ConsulAgent
from nodeagent.machine.docker.protocols import (
    ClassicManager,
    ContainerEngine,
    EngineImages,
    EngineProgram,
    SwarmEngine,
)
from nodeagent.machine.model import (
    Callback,
    DiskMount,
    Droplet,
    FileStatus,
    Interface,
    Listener,
    ResolvedPath,
    Rule,
    Unit,
)
from nodeagent.machine.pki.certificate import Certificate

if TYPE_CHECKING:  # the agent does not load these
    from nodeagent.machine.ssh.calls import Call
    from nodeagent.machine.ssh.login import RemoteResult


class Files(Protocol):
    """Local files and directories. Writing creates missing parent directories.

    Texts are UTF-8. Line endings and invalid bytes survive reading and writing a file, so that the
    user's original files can be saved exactly.
    """

    def read(self, path: Path) -> str | None:
        """Return a file's text; None when there is no such file."""

    def write(self, path: Path, text: str, mode: int | None) -> None:
        """Write atomically and durably: whatever happens, the file has the old or the new text.

        `mode` sets the permission bits. With None, an existing file keeps its owner and mode, and a
        new one belongs to root and has 0o644.
        """

    def remove(self, path: Path) -> None:
        """Remove a file or a symbolic link."""

    def exists(self, path: Path) -> bool:
        """Whether a file or directory exists; symbolic links are followed."""

    def is_private(self, path: Path) -> bool:
        """Whether it is a file that nobody but root or this process's user can read or write.

        Under sudo, that user is the one who typed the command.
        """

    def ignores_modes(self, path: Path) -> bool:
        """Whether a file at this path would be open to other users even with mode 600.

        That is so on FAT, on many network shares, and by default below /mnt/c in WSL
        (https://learn.microsoft.com/windows/wsl/file-permissions). False if it cannot be tested.
        """

    def make_private_directory(self, path: Path) -> None:
        """Create a directory that only root can use; an existing one stays as it is."""

    def link(self, path: Path, target: Path) -> None:
        """Make `path` a symbolic link to `target`, in place of any file or other link."""

    def copy_tree(self, source: Path, target: Path, *, for_all: bool = False) -> None:
        """Copy a directory atomically: `target` is complete or does not exist.

        Raises HostError if `target` exists. With `for_all` the copy is world-readable.
        """

    def move(self, path: Path, target: Path) -> None:
        """Rename a file or directory within one file system; does nothing if it does not exist.

        Raises HostError if `target` exists.
        """

    def remove_tree(self, path: Path) -> None:
        """Remove a file, or a directory with all its contents.

        A mount point is emptied, and the directory itself stays.
        """

    def remove_if_empty(self, path: Path) -> None:
        """Remove an empty directory, and leave anything else as it is."""

    def names(self, directory: Path) -> tuple[str, ...]:
        """Return the sorted names in a directory; none if the directory does not exist."""

    def free_bytes(self, path: Path) -> int:
        """Return the disk space available to root on the file system where `path` is or will be."""

    def status(self, path: Path) -> FileStatus | None:
        """Stat a path, following links; raises HostError quickly if its file system hangs."""

    def resolve(self, path: Path) -> ResolvedPath | None:
        """Follow a path's links; None if its file system hangs, or refuses."""

    def watch_mounts(self, on_change: Callback, stop: Event) -> None:
        """Call `on_change` whenever anything is mounted or unmounted, until `stop` is set."""

    def compile(self, directory: Path) -> None:
        """Write the missing bytecode files for the Python modules below a directory.

        Without them, a program in a read-only directory is compiled again at each start. Modules
        that cannot be compiled or written are skipped.
        """

    def try_lock(self, path: Path) -> AbstractContextManager[bool]:
        """Hold the lock on a file for a `with` block; yields False if another process has it.

        The kernel releases it when the process ends, however that happens.
        """

    def is_locked(self, path: Path) -> bool:
        """Whether a running process holds the lock on a file."""

    def watch_lock(self, path: Path, wake: Callable[[], None]) -> None:
        """Call `wake` once another process has released this lock; never if the file is missing."""

    def chroot(self, root: Path) -> None:
        """Make `root` this process's root directory until it exits.

        This is for inspecting a machine image. No program of the image is run and no Python module
        is loaded from it, so everything that is needed must be imported beforehand.
        """

    def unpack_program(self, archive: Path, path: Path) -> None:
        """Install an executable at `path`, with mode 755.

        `archive` is the executable itself, or a .zip file with a member of the same name as `path`.
        """


class Web(Protocol):
    """Downloads files. A location is an http(s) URL or an absolute path."""

    def fetch(self, location: str, path: Path, sha256: str, alive: Callback) -> None:
        """Download a file to `path`; raises HostError, and keeps nothing, if its SHA-256 differs.

        Calls `alive` for every chunk that arrives.
        """

    def digest(self, location: str) -> str:
        """Return the SHA-256 of a file in lower-case hexadecimal, without keeping the file."""


class Images(Protocol):
    """Handles container images as archive files, without an Engine."""

    def id(self, image: str) -> str:
        """Return the id of the image that the registry has under this name now."""

    def pull(self, image: str, archive: Path, alive: Callback) -> None:
        """Pull an image from its registry into a file in the format of `docker save`.

        Calls `alive` for every chunk that arrives.
        """

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        """Extract the executable named like `path` to `path`, mode 755; return the image's id.

        Raises HostError if the archive holds a different image, or if the image has no such
        executable in a directory of the search path.
        """


class Systemd(Protocol):
    """The service manager. Units are given by their full names, such as `docker.service`.

    `start`, `stop`, `restart`, `enable` and `disable` return when systemd is done.
    """

    def is_running(self) -> bool:
        """Whether systemd runs; in a chroot or an image build, units can only be enabled."""

    def unit(self, name: str) -> Unit:
        """Describe a unit; one that does not exist has `load` not-found."""

    def show_units(self, *names: str) -> Mapping[str, Unit]:
        """Describe several units with one call of systemctl."""

    def mounts(self, *paths: Path) -> Mapping[Path, tuple[DiskMount, ...]]:
        """Describe the mounts at or above each path, including configured ones that are missing.

        The outermost comes first, and the root is left out. Lines of fstab(5) are included, because
        systemd generates a unit for each.
        """

    def start(self, name: str) -> None: ...
    def start_no_block(self, name: str) -> None:
        """Request a start and return at once; a unit that is already running continues."""

    def restart_no_block(self, name: str) -> None:
        """Request a start, or a restart if the unit is running, and return at once.

        This is for a unit whose start waits until the calling process has exited.
        """

    def stop(self, name: str) -> None:
        """Stop a unit until its next start or the next boot."""

    def restart(self, name: str) -> None:
        """Restart a unit; this does not count towards its StartLimit, which is for crash loops."""

    def reload_unit(self, name: str) -> None:
        """Make a unit's process reload its configuration."""

    def enable(self, name: str) -> None:
        """Start a unit at every boot from the next one on."""

    def disable(self, name: str) -> None:
        """Stop a unit, and no longer start it at boot."""

    def disable_without_stop(self, name: str) -> None:
        """No longer start a unit at boot, but leave it running if it is."""

    def daemon_reload(self) -> None:
        """Make systemd reload its unit files."""

    def reboot(self) -> None:
        """Request a reboot and return at once."""

    def last_lines(self, name: str, count: int) -> tuple[str, ...]:
        """Return the last lines that a unit's processes wrote in this boot, the newest last."""

    def execute(self, *command: str) -> str:
        """Run a program and return its output; raises HostError with its message if it fails."""

    def watch(self, name: str, wake: Callback, stop: Event) -> None:
        """Block until `stop`, and call `wake` when the unit's process has started or exited."""

    def notify(self, **values: str) -> None:
        """Send sd_notify(3) messages such as READY=1, STATUS=… and WATCHDOG=1.

        Does nothing in a process that systemd has not started as a service.
        """


class Resolver(Protocol):
    """DNS lookups."""

    def consul_servers(self, domain: str) -> tuple[str, ...]:
        """Return the names of the servers for which the local Consul has SRV records.

        `domain` is Consul's domain. Consul keeps answering after it has lost its leader, so this
        does not prove a quorum.
        """

    def addresses(self, name: str) -> tuple[str, ...]:
        """Return the IPv4 addresses of a name, using this machine's resolver.

        They are the addresses of the targets of its SRV records if it has any, else its A records.
        """

    def resolves(self, name: str) -> bool:
        """Whether the C library resolves a fully qualified name within a short timeout."""

    def routing_domains(self, interface: str) -> tuple[str, ...]:
        """Return the domains that systemd-resolved routes to Consul through this interface.

        Needs a running systemd-resolved.
        """


class HostNetwork(Protocol):
    """This machine's network interfaces, routing rules and sockets."""

    def interfaces(self) -> tuple[Interface, ...]:
        """List the IPv4 addresses, each with its interface, which can appear more than once."""

    def hostname(self) -> str:
        """Return the host name without its domain, in lower case: the node's name everywhere."""

    def rules(self) -> tuple[Rule, ...]:
        """List the IPv4 routing rules."""

    def listeners(self, port: int) -> tuple[Listener, ...]:
        """List the sockets that are bound to this UDP port."""

    def listening_cgroups(self, port: int, protocol: str) -> tuple[str, ...]:
        """Return the cgroups whose sockets listen on a port; `protocol` is `tcp` or `udp`.

        The kernel reports them from Linux 5.8 on, and only with cgroup v2.
        """

    def can_connect(self, endpoint: str) -> bool:
        """Whether a TCP connection to `endpoint` (`ip:port`) can be made now."""

    def managed_swarm(self, endpoint: str) -> str:
        """Return the id of the Swarm whose manager answers at `endpoint`; "" if none does."""

    def knock_ports(self, keys: Sequence[Secret], addresses: Sequence[str]) -> None:
        """Send each address a port knock with each key. It never raises, and is thread-safe."""

    def kill_connections(self, address: str, port: int) -> None:
        """Close the TCP connections from `address` to this machine's `port`."""

    def show(self, *command: str) -> str:
        """Return the output of a command that reads with CAP_NET_ADMIN, such as `wg show`."""

    def send_probes(self, address: str, interface: str, peers: Sequence[str], port: int) -> None:
        """Send a datagram from this address and through this interface to each peer's port."""

    def uplinks(self) -> tuple[str, ...]:
        """Return the names of the interfaces that have a default route."""

    def watch_rules(self, wake: Callback, stop: Event) -> None:
        """Block until `stop`; call `wake` at the start and whenever a routing rule is deleted."""


class Metadata(Protocol):
    """The provider's metadata service."""

    def query(self) -> Droplet:
        """Return this machine's metadata; raises HostError if there is no metadata service."""


class Pki(Protocol):
    """Keys and certificates, all as PEM texts.

    A *seed* is 32 random bytes in base64. The key of a CA is derived from its seed, so anyone with
    the seed can recreate the same CA. Times are in seconds since 1970.

    `certificates`, `is_pair`, `is_request` and `unseal` accept any text. The other methods need
    certificates and signing requests that one of these has validated.
    """

    def seed(self) -> Secret:
        """Return a new seed."""

    def derive(self, seed: Secret, purpose: str, size_bytes: int = 32) -> bytes:
        """Derive a key with HKDF-SHA256; keys for different purposes are independent."""

    def authority(self, seed: Secret, now: float, name: str = ...) -> str:
        """Return the certificate of the seed's CA, valid for 20 years from `now`.

        The same arguments give the same text, on every machine.
        """

    def issue(
        self,
        seed: Secret,
        authority: str,
        names: tuple[str, ...],
        lifetime_s: float,
        now: float,
        addresses: tuple[str, ...] = (),
    ) -> Secret:
        """Return a new certificate signed by this CA, followed by its new private key.

        It is for DNS `names` and IP `addresses`, and is always valid for TLS clients. If it has
        addresses, or its first name begins with `server.`, it is also valid for TLS servers. Raises
        HostError when the CA's own certificate has expired.
        """

    def request(self, name: str) -> Secret:
        """Return a new private key, followed by a certificate signing request for it."""

    def is_request(self, text: str) -> bool:
        """Whether a text is a signing request as `request` creates it, with a valid signature."""

    def sign(
        self,
        seed: Secret,
        authority: str,
        request: str,
        names: tuple[str, ...],
        addresses: tuple[str, ...],
        lifetime_s: float,
        now: float,
    ) -> str:
        """Return a certificate by this CA for the key in a signing request, for TLS servers only.

        Only the key is taken from the request: the caller decides on names and addresses. Raises
        HostError when the CA's own certificate has expired.
        """

    def is_pair(self, pem: str) -> bool:
        """Whether a text has a private key, and its first certificate is for that key."""

    def certificates(self, pem: str) -> tuple[Certificate, ...]:
        """Describe each certificate in a text; raises HostError if there is none, or a bad one."""

    def matches(self, seed: Secret, authority: str) -> bool:
        """Whether `authority` is a certificate of the CA that is derived from this seed."""

    def is_signed(self, certificate: str, authority: str) -> bool:
        """Whether this CA has signed the certificate."""

    def seal(self, authority: str, text: Secret) -> str:
        """Encrypt a text so that it can only be decrypted with the CA's seed."""

    def unseal(self, seed: Secret, sealed: str) -> Secret | None:
        """Decrypt a text that `seal` encrypted for the seed's CA; None for any other text."""


class RemotePipe(Protocol):
    """The input and output of a function that runs on another machine.

    It reads end-of-file when the pipe is closed, or when this process ends, however it ends.
    """

    def read(self, timeout_s: float | None) -> bytes:
        """Return the next output; b"" at its end. Raises HostError if none arrives in time."""

    def write(self, data: bytes) -> None:
        """Send input, from any thread. If the function has ended, only `read` tells."""

    def end_input(self) -> None: ...

    def show_errors(self, stream: IO[str]) -> None:
        """Make `read` pass on the error output, instead of keeping its end for `wait`."""

    def wait(self) -> RemoteResult:
        """After the end of the output, return the result; raises LoginError if SSH has failed."""

    def close(self) -> None:
        """End the input, wait briefly for the function to exit, and end the session."""


class RemoteShell(Protocol):
    """Runs commands on other machines, each given as [USER@]HOST[:PORT]."""

    def run_call(self, machine: str, call: Call, *, timeout_s: float) -> RemoteResult:
        """Run a function as root, for `RemoteNode`; return its answer as JSON, or its failure.

        Raises LoginError when no session can be opened, and HostError when the time is over or the
        machine's host key differs from the known one.
        """

    def open_pipe(self, machine: str, call: Call, *, timeout_s: float) -> RemotePipe:
        """Like `run_call`, but return as soon as the function has started."""

    def run_script(
        self, machine: str, script: str, *arguments: str, stdin: bytes = ..., timeout_s: float
    ) -> RemoteResult:
        """Run shell text that installs something, as root; raises as `run_call` does.

        `$1`, `$2` and so on are the arguments, whatever characters they contain.
        """

    def interact(self, machine: str, *command: str, has_terminal: bool) -> int:
        """Run a program with this process's streams; return its exit code, or ssh's 255."""

    def known_host_key(self, machine: str) -> str:
        """Return the machine's known host key, as `ED25519 SHA256:…`; "" if none is known."""

    def replace_host_key(self, machine: str) -> list[str]:
        """Replace the known host key with the machine's current key; return the changed files.

        Raises HostError if it does not answer, or if the user's SSH configuration forbids new keys.
        """

    def forget_host_key(self, machine: str) -> None:
        """Remove the machine's key from the cluster's known_hosts, and not from the user's."""

    def is_port_reachable(self, machine: str, port: int) -> bool:
        """Whether packets to this TCP port get through all firewalls on the way.

        A refused connection proves that as well as an accepted one.
        """


class Clock(Protocol):
    """Time, in seconds, and the only way to wait."""

    def now(self) -> float:
        """Return the time since 1970; it jumps when the machine's clock is set."""

    def monotonic(self) -> float:
        """Return the time since some moment of this boot; it never jumps. For measuring."""

    def uptime(self) -> float:
        """Return the time since this machine booted, including suspension.

        In a container it is the time since its first process started.
        """

    def wait(self, timeout_s: float) -> bool:
        """Return False after `timeout_s`, or True as soon as `wake` has been called."""

    def wake(self) -> None:
        """End the current `wait`, or else the next one; any thread can call it."""


@frozen_dataclass(kw_only=True)
class Host:
    """Everything outside the program, with one protocol for each system."""

    files: Files
    web: Web
    images: Images
    systemd: Systemd
    engine: SwarmEngine  # the user's own
    engine_images: EngineImages
    engine_program: EngineProgram
    system_engine: ContainerEngine
    consul: ConsulAgent
    manager: ClassicManager
    resolver: Resolver
    network: HostNetwork
    metadata: Metadata
    pki: Pki
    clock: Clock
