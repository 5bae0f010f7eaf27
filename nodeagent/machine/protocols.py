"""The border between the program and all that is outside: a protocol for each outside system.

Steps, operations and changes get a `Host` and reach the machine, the cluster and the network
through nothing else. The adapters in `adapters/` fulfil the protocols, `adapters/local_host.py` puts them
together, and `tests/unit/fakes.py` has a cluster in memory behind the same protocols, held to the
real thing by `tests/contract`. What the methods return is plain data, defined in `model.py`.

These rules hold for every method, and an adapter has to keep them:

- **Errors.** When the outside fails, the method raises HostError, `from` the library's own error.
  The loop reports it and tries again in its next round.
- **Absence is no error.** What is not there is None, "" or empty. To remove, stop or delete what is
  gone already succeeds, as a change can come a second time after a kill.
- **Time.** Every call ends by itself. The loop has to feed systemd's watchdog within 60 s
  (`WatchdogSec` of nodeagent.service), so the calls of a step or a change take less than that; one
  that can take longer calls `alive` while it gets on.
- **Questions change nothing.** A method that returns something about the outside can be called at
  any time, in any order, and by `plan` on a machine that is to stay as it is.
- **Watches.** A method called `watch…` blocks until `stop` is set and runs in a thread of its own,
  beside the loop. It gets over errors by itself and goes on watching.

Consul's protocol is in `consul_agent.py`, and those of Docker are in `engines.py` and
`engine_images.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Protocol

from nodeagent.errors import Secret
from nodeagent.machine.consul_protocol import ConsulAgent
from nodeagent.machine.docker_protocols import (
    ClassicManager,
    ContainerEngine,
    EngineProgram,
    SwarmEngine,
)
from nodeagent.machine.engine_images import EngineImages
from nodeagent.machine.model import (
    Callback,
    Certificate,
    Droplet,
    Interface,
    Listener,
    Mount,
    Rule,
    Unit,
)


class Files(Protocol):
    """Local files and directories. What is written gets the directories above it that are missing.

    Texts are UTF-8. A file's line ends, and bytes that are no UTF-8, come back as they were when
    the text is written again: originals of the machine's owner are kept this way.
    """

    def read(self, path: Path) -> str | None:
        """Return a file's text; None when there is no such file."""

    def write(self, path: Path, text: str, mode: int | None) -> None:
        """Write atomically and durably: whatever happens, the file is the old or the new one.

        `mode` has the permission bits. With None the file keeps its owner and mode, and a new one
        is root's with 0o644.
        """

    def remove(self, path: Path) -> None:
        """Remove a file or a symbolic link."""

    def exists(self, path: Path) -> bool:
        """Whether a file or directory is there, links followed."""

    def is_private(self, path: Path) -> bool:
        """Whether it is a file that nobody but root or this process's user can read or write.

        Under sudo, that user is the one who typed the command.
        """

    def make_private_directory(self, path: Path) -> None:
        """Make a directory for root alone; one that is there stays as it is."""

    def link(self, path: Path, target: Path) -> None:
        """Make `path` a symbolic link to `target`, in place of any file or other link."""

    def copy_tree(self, source: Path, target: Path, *, for_all: bool = False) -> None:
        """Copy a directory, so that `target` is there whole or not at all.

        Raises HostError when something is at `target`. With `for_all` everybody can read the copy.
        """

    def move(self, path: Path, target: Path) -> None:
        """Rename a file or directory within one file system; nothing happens if it is not there.

        Raises HostError when something is at `target`.
        """

    def remove_tree(self, path: Path) -> None:
        """Remove a file, or a directory with all that is in it.

        Of a place where something is mounted, the empty directory stays.
        """

    def names(self, directory: Path) -> tuple[str, ...]:
        """List what is in a directory, sorted; a directory that is not there has nothing."""

    def free_bytes(self, path: Path) -> int:
        """Return how much root can still write where `path` is or will be."""

    def compile(self, directory: Path) -> None:
        """Write Python's compiled form beside each module below, where that is missing.

        Without it, a program in a read-only place is compiled anew at each start. What cannot be
        compiled or written is left out.
        """

    def try_lock(self, path: Path) -> AbstractContextManager[bool]:
        """Hold `path` as this process's lock; yields False when another process has it.

        The kernel releases it when the process ends, however that happens.
        """

    def is_held(self, path: Path) -> bool:
        """Whether a living process has `path` as its lock."""

    def watch_lock(self, path: Path, wake: Callable[[], None]) -> None:
        """Call `wake` once another process has let go of this lock; never without such a file."""

    def enter(self, root: Path) -> None:
        """Make `root` this process's root directory for the rest of its life.

        For looking at an image of another machine. No program of the image is run and no Python
        module is loaded from it, so all that is needed must be imported before.
        """

    def unpack_program(self, archive: Path, path: Path) -> None:
        """Put a program at `path`, with mode 755.

        `archive` is the program itself, or a .zip file with a member of the same name as `path`.
        """


class Web(Protocol):
    """Files from elsewhere. A location is an http(s) URL or an absolute path."""

    def fetch(self, location: str, path: Path, sha256: str, alive: Callback) -> None:
        """Fetch a file to `path`; raises HostError, and leaves nothing there, on another digest.

        Calls `alive` with every piece that arrives.
        """

    def digest(self, location: str) -> str:
        """Return the SHA-256 of a file, in lower-case hexadecimal digits; nothing is kept of it."""


class Images(Protocol):
    """Images as files, where no Engine is there to take them."""

    def id(self, image: str) -> str:
        """Return the id of the image that the registry has under this name now."""

    def pull(self, image: str, archive: Path, alive: Callback) -> None:
        """Write an image of a registry to a file as `docker save` does.

        Calls `alive` with every piece that arrives.
        """

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        """Put the program of this name in such a file at `path`, mode 755; return the image's id.

        Raises HostError where the file has another image, or that has no such program in a
        directory for programs.
        """


class Systemd(Protocol):
    """The service manager. Units are given by their full names, such as `docker.service`.

    `start`, `stop`, `restart`, `enable` and `disable` return when systemd is done.
    """

    def is_running(self) -> bool:
        """False in a chroot or an image build, where units can only be enabled."""

    def unit(self, name: str) -> Unit:
        """Describe a unit; one that does not exist has `load` not-found."""

    def look(self, *names: str) -> Mapping[str, Unit]:
        """Describe several units with one call of systemctl."""

    def mounts(self, *paths: Path) -> Mapping[Path, tuple[Mount, ...]]:
        """Describe what is mounted at or above each path, and what belongs there and is not.

        Outermost first, and without the root. systemd makes a unit of each line of fstab(5), too.
        """

    def start(self, name: str) -> None: ...
    def begin(self, name: str) -> None:
        """Ask for a start and return at once; a unit that is at work goes on with it."""

    def start_soon(self, name: str) -> None:
        """Ask for a start, or a restart if the unit runs, and return at once.

        For a unit whose start waits until the caller has ended.
        """

    def stop(self, name: str) -> None:
        """Stop a unit until its next start or the next boot."""

    def restart(self, name: str) -> None:
        """Restart a unit; this does not count towards its StartLimit, which is for crash loops."""

    def reload_unit(self, name: str) -> None:
        """Have a unit's process read its configuration again."""

    def enable(self, name: str) -> None:
        """Start a unit at every boot from the next one on."""

    def disable(self, name: str) -> None:
        """Stop a unit, and start it no more at boot."""

    def forget_at_boot(self, name: str) -> None:
        """Start a unit no more at boot, and leave it as it is until then."""

    def reload(self) -> None:
        """Have systemd read its unit files again."""

    def reboot(self) -> None:
        """Ask for a reboot and return at once."""

    def last_lines(self, name: str, count: int) -> tuple[str, ...]:
        """Return the last lines that a unit's processes wrote in this boot, the newest last."""

    def execute(self, *command: str) -> None:
        """Run a program to its end; raises HostError, with what it printed, if it fails."""

    def watch(self, name: str, wake: Callback, stop: Event) -> None:
        """Block until `stop`, and call `wake` when the unit's process has started or ended."""

    def notify(self, **values: str) -> None:
        """Send sd_notify(3) messages such as READY=1, STATUS=… and WATCHDOG=1.

        Does nothing in a process that systemd has not started as a service.
        """


class Resolver(Protocol):
    """DNS."""

    def consul_servers(self, domain: str) -> tuple[str, ...]:
        """Return the servers that the local Consul has SRV records for, by their names.

        `domain` is Consul's own. Consul goes on answering after it has lost its leader, so this
        proves no quorum.
        """

    def addresses(self, name: str) -> tuple[str, ...]:
        """Return the IPv4 addresses of a name, by this machine's resolver.

        They are those of the targets of its SRV records if it has any, else its own A records.
        """

    def routed(self, interface: str) -> tuple[str, ...]:
        """Return the domains that systemd-resolved sends to Consul by way of this interface.

        Needs a running systemd-resolved.
        """


class Network(Protocol):
    """This machine's network interfaces, routing rules and sockets."""

    def interfaces(self) -> tuple[Interface, ...]:
        """List the IPv4 addresses, each with its interface: one with two addresses comes twice."""

    def hostname(self) -> str:
        """Return the host name without its domain, in lower case: the node's name everywhere."""

    def rules(self) -> tuple[Rule, ...]:
        """List the IPv4 routing rules."""

    def listeners(self, port: int) -> tuple[Listener, ...]:
        """List who takes packets for this UDP port."""

    def reaches(self, place: str) -> bool:
        """Whether a TCP connection to `place` (`ip:port`) can be made now."""

    def knock_ports(self, keys: Sequence[Secret], addresses: Sequence[str]) -> None:
        """Send each address a port knock with each key. It raises nothing; any thread may call."""

    def cut(self, address: str, port: int) -> None:
        """Break the TCP connections that `address` has to this machine's `port`."""

    def uplinks(self) -> tuple[str, ...]:
        """Return the names of the interfaces that have a default route."""

    def watch_rules(self, wake: Callback, stop: Event) -> None:
        """Block until `stop`, and call `wake` at first and whenever a routing rule has gone."""


class Metadata(Protocol):
    """The provider's metadata service."""

    def ask(self) -> Droplet:
        """Return what the service says of this machine; raises HostError where there is none."""


class Pki(Protocol):
    """Keys and certificates, all texts in PEM.

    A *seed* is 32 random bytes in base64. The key of a CA derives from its seed, so that whoever
    has the seed can make the same CA again. Times are in seconds since 1970.

    `certificates`, `is_pair`, `is_request` and `unseal` take any text. The other methods need
    certificates and requests that these have found to be right.
    """

    def seed(self) -> Secret:
        """Return a new seed."""

    def derive(self, seed: Secret, purpose: str, size_bytes: int = 32) -> bytes:
        """Derive a key by HKDF-SHA256; keys for different purposes tell nothing of each other."""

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
        """Return a new certificate by this CA, followed by its new private key.

        It is for DNS `names` and IP `addresses`. Every one can be used by TLS clients. One that has
        addresses, or whose first name begins with `server.`, can be used by TLS servers, too.
        Raises HostError when the CA's own certificate has expired.
        """

    def request(self, name: str) -> Secret:
        """Return a new private key, followed by the request that a CA sign it."""

    def is_request(self, text: str) -> bool:
        """Whether it is a request as `request` makes it, signed with the key that it names."""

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
        """Return a certificate by this CA for the key in a request, for TLS servers alone.

        Nothing but the key is taken from the request: the caller decides on names and addresses.
        Raises HostError when the CA's own certificate has expired.
        """

    def is_pair(self, pem: str) -> bool:
        """Whether it holds a certificate's private key, and that certificate before all others."""

    def certificates(self, pem: str) -> tuple[Certificate, ...]:
        """Describe each certificate in a text; raises HostError if there is none, or a bad one."""

    def matches(self, seed: Secret, authority: str) -> bool:
        """Whether this is a certificate of the seed's CA."""

    def is_signed(self, certificate: str, authority: str) -> bool:
        """Whether this CA has signed the certificate."""

    def seal(self, authority: str, text: Secret) -> str:
        """Encrypt a text so that only who has the CA's seed can read it."""

    def unseal(self, seed: Secret, sealed: str) -> Secret | None:
        """Return the text that was sealed for the seed's CA; None if it was not."""


class Shell(Protocol):
    """Other machines, each given as ADDRESS or USER@ADDRESS."""

    def run(
        self, machine: str, script: str, *arguments: str, stdin: bytes = ..., timeout_s: float
    ) -> str:
        """Run a shell script as root and return what it printed; `stdin` is its standard input.

        `$1`, `$2` and so on are the arguments, whatever characters they have. Raises NotReached
        when no session comes about, and HostError when the script fails, or when the machine has
        another key than the one it is known by.
        """

    def known_key(self, machine: str) -> str:
        """Return the key by which the machine is known, as `ED25519 SHA256:…`; "" for none."""

    def is_open(self, machine: str, port: int) -> bool:
        """Whether packets to this TCP port get through, past any firewall on the way.

        The machine's refusal proves it as well as a connection does.
        """


class Clock(Protocol):
    """Time, in seconds, and the only way to wait."""

    def now(self) -> float:
        """Return the time since 1970; it jumps when the machine's clock is set."""

    def monotonic(self) -> float:
        """Return the time since some moment of this boot; it never jumps. For measuring."""

    def uptime(self) -> float:
        """Return the time since this machine's start, sleep included.

        A container's start is that of its first process.
        """

    def wait(self, timeout_s: float) -> bool:
        """Return False after `timeout_s`, or True as soon as `wake` has been called."""

    def wake(self) -> None:
        """End the present `wait`, or the next one; any thread can call it."""


@dataclass(frozen=True, kw_only=True)
class Host:
    """Everything outside the program, one protocol each."""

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
    network: Network
    metadata: Metadata
    pki: Pki
    clock: Clock
