"""A network of the lab's own with whole machines on it, all of which can be removed again.

    with Lab() as lab:
        one = lab.machine("one", address="10.10.0.11", user_data="#cloud-config\\n…")
        one.boot()
        one.wait_booted()
        print(one.sh("docker info"))

`Lab` is the network, with an HTTP and a DNS server: a network namespace of the box, with a bridge
and with no way out. `Lab.machine` makes a `Machine` (machine.py), which shares the box's kernel, or
a `UmlMachine` (uml.py), which has its own.

What the lab makes is written down below its state directory before it is used, so that any later
process can find the machines, and clear up after a process that was killed. The commands that all
this takes are in host.py. Clusters of such machines are made by cluster.py, and virtual machines on
the same network by droplet.py.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from subprocess import CompletedProcess
from types import TracebackType

from tests.lab.rig import host, images
from tests.lab.rig.flavours import flavour as flavour_named
from tests.lab.rig.host import LabError, Process, Waiting, run, wait_until
from tests.lab.rig.machine import BRIDGE, GATEWAY, PREFIX_BITS, Machine, Record
from tests.lab.rig.uml import UmlMachine

__all__ = ["BRIDGE", "GATEWAY", "PREFIX_BITS", "Lab", "Machine"]  # tests take them from here

METADATA_ADDRESS = "169.254.169.254"
HTTP_PORT = 8000


class Lab:
    """The network, its HTTP and DNS servers, and the machines on it.

    `state_dir` (default `NODEAGENT_LAB_DIR`) holds everything about a run. Two state directories
    are two labs, which do not see each other and share only the built images. One process at a time
    works with a lab, from `up` on until `down` or `detach`.
    """

    def __init__(self, state_dir: Path | None = None) -> None:
        self.state_dir = (state_dir or images.lab_dir()).resolve()
        default = Path("/var/tmp/nodeagent-lab")
        digest = hashlib.sha256(str(self.state_dir).encode()).hexdigest()[:6]
        #: The name of the lab's network namespace and of its cgroup, which are outside `state_dir`.
        self.slug = "nodeagent-lab" if self.state_dir == default else f"nodeagent-lab-{digest}"
        self.netns_path = Path("/run/netns") / self.slug
        self.machines_dir = self.state_dir / "machines"
        self.logs_dir = self.state_dir / "logs"
        #: Files in here are served at `url`; emptied by `up` and `down`.
        self.http_root = self.state_dir / "http"
        self.url = f"http://{GATEWAY}:{HTTP_PORT}"
        #: The file descriptor of the locked file `lock`, while this process works with the lab.
        self._lock: int | None = None

    def __enter__(self) -> Lab:
        self.up()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.down()

    # -- up and down

    def up(self) -> None:
        """Make the network and its servers; a second call changes nothing.

        A lab that an earlier process left running (`detach`) is taken over as it is. What a killed
        process left behind is removed first. Raises `LabError` if another process works with the
        lab.
        """
        if self._lock is not None:
            return
        host.prepare()
        self._acquire()
        try:
            if self._detached_file.exists() and self.is_up:
                self._detached_file.unlink()
                return
            self._clear()
            self.http_root.mkdir(parents=True, exist_ok=True)
            self.logs_dir.mkdir(parents=True, exist_ok=True)
            self._make_network()
            self._start_http()
            self.dns()
        except BaseException:
            self._clear()
            self._release()
            raise

    def down(self) -> None:
        """Stop and remove everything the lab made, in this process or an earlier one.

        Logs and built images stay. Raises `LabError` if another process works with the lab.
        """
        if self._lock is None:
            self._acquire()
        try:
            self._clear()
        finally:
            self._release()

    def detach(self) -> None:
        """Leave the lab running for other processes, which may use it or take it down."""
        self._detached_file.write_text("")
        self._release()

    @property
    def is_up(self) -> bool:
        """Whether the network is there and its servers run, whoever made them."""
        if not self.netns_path.exists():
            return False
        servers = [Process.load(self._service_file(name)) for name in ("http", "dns")]
        return all(server is not None and server.alive for server in servers)

    @property
    def _detached_file(self) -> Path:
        return self.state_dir / "detached"

    def _acquire(self) -> None:
        """Lock the lab for this process; `LabError` if another one has it."""
        self.state_dir.mkdir(parents=True, exist_ok=True)
        lock = os.open(self.state_dir / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(lock, 32, 0).decode(errors="replace").strip() or "?"
            os.close(lock)
            raise LabError(
                f"process {holder} works with the lab in {self.state_dir}; "
                "wait for it, or give this one a directory of its own (NODEAGENT_LAB_DIR)"
            ) from None
        os.ftruncate(lock, 0)
        os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
        self._lock = lock

    def _release(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _clear(self) -> None:
        """Stop and remove all that the lab has made, but for logs and built images."""
        for machine in self.machines().values():
            machine.destroy()
        # Machines that have no record yet: their process was killed while it made them.
        host.unmount_below(self.machines_dir)
        host.remove_tree(self.machines_dir)
        host.remove_tree(self.http_root)
        for name in ("http", "dns"):
            self.stop(name)
        # Processes that nobody wrote down: the one that started them was killed before that.
        for process in host.cgroup_processes(self.slug):
            process.kill()
        host.remove_cgroups(self.slug)
        if self.netns_path.exists():
            run("ip", "netns", "delete", self.slug, timeout_s=20)
        self._detached_file.unlink(missing_ok=True)

    # -- the network

    def run(
        self, *argv: str | Path, timeout_s: float = 30, check: bool = True
    ) -> CompletedProcess[str]:
        """Run a command of the box in the lab's network, and return or raise as `host.run` does."""
        command = ["nsenter", f"--net={self.netns_path}", "--", *argv]
        return run(*command, timeout_s=timeout_s, check=check)

    def _make_network(self) -> None:
        run("ip", "netns", "add", self.slug, timeout_s=20)
        commands = (
            ("ip", "link", "set", "lo", "up"),
            # Nothing leads out, and nothing is passed on if something ever does.
            ("sysctl", "-qw", "net.ipv4.ip_forward=0"),
            ("ip", "link", "add", BRIDGE, "type", "bridge", "stp_state", "0", "forward_delay", "0"),
            # A bridge without an address of its own takes the lowest of its ports'. When that
            # changes with a machine that comes or goes, the others lose the gateway for 8 s.
            ("ip", "link", "set", BRIDGE, "address", "02:ff:00:00:00:01"),
            ("ip", "address", "add", f"{GATEWAY}/{PREFIX_BITS}", "dev", BRIDGE),
            ("ip", "address", "add", f"{METADATA_ADDRESS}/32", "dev", BRIDGE),
            ("ip", "link", "set", BRIDGE, "up"),
        )
        for command in commands:
            self.run(*command, timeout_s=20)

    def has_port(self, port: str) -> bool:
        """Whether the lab's network has an interface of that name."""
        if not self.netns_path.exists():
            return False
        return self.run("ip", "link", "show", port, check=False, timeout_s=20).returncode == 0

    # -- its servers

    def make_service_groups(self) -> list[Path]:
        """Make the cgroups of the lab's own processes, and return their directories.

        `down` finds by them what a killed process has started.
        """
        return host.make_cgroups(self.slug, "lab", leaf=True)

    def _service_file(self, name: str) -> Path:
        """Where the process of a server is written down."""
        return self.state_dir / f"{name}.json"

    def start(self, name: str, *argv: str | Path, listens: Callable[[int], bool]) -> None:
        """Run a server in the lab's network, unless it runs, and return when it listens.

        `listens` gets its pid and tells whether it does. Raises `LabError` with the end of the
        server's log if it ends, or does not listen within 10 seconds.
        """
        earlier = Process.load(self._service_file(name))
        if earlier and earlier.alive:
            return
        log = self.logs_dir / f"{name}.log"
        command = ["nsenter", f"--net={self.netns_path}", "--", *argv]
        process = host.spawn(*command, log=log, groups=self.make_service_groups())
        process.save(self._service_file(name))

        def is_listening() -> bool | Waiting:
            if not process.alive:
                text = log.read_text(encoding="utf-8", errors="replace")
                raise LabError(f"the {name} server ended: {text[-500:]}")
            return listens(process.pid) or Waiting(f"see {log}")

        wait_until(is_listening, 10, f"the lab's {name} server")

    def log_of(self, name: str) -> str:
        """Return what one of the lab's services has printed."""
        return (self.logs_dir / f"{name}.log").read_text("utf-8")

    def stop(self, name: str) -> None:
        """End the server of that name, if it runs."""
        process = Process.load(self._service_file(name))
        if process:
            process.kill()
        self._service_file(name).unlink(missing_ok=True)

    def serve(self, path: Path, name: str = "") -> str:
        """Serve a file of the box to the machines, and return its URL.

        That ends with `name`, or else with the file's own name.
        """
        link = self.http_root / (name or path.name)
        link.unlink(missing_ok=True)
        link.symlink_to(path.resolve(strict=True))
        return f"{self.url}/{link.name}"

    def _start_http(self) -> None:
        self.start(
            "http",
            *(sys.executable, "-m", "http.server", str(HTTP_PORT)),
            *("--bind", GATEWAY, "--directory", self.http_root),
            listens=lambda pid: is_listening_on(pid, "tcp", HTTP_PORT),
        )

    def dns(
        self,
        *,
        a: Mapping[str, Sequence[str]] | None = None,
        srv: Mapping[str, Sequence[tuple[str, int]]] | None = None,
    ) -> None:
        """Restart the lab's DNS server with these records, and no others.

        `a` has addresses by name, `srv` pairs of target and port by the name of a service. Any
        other name does not exist (NXDOMAIN). Answers have a time to live of 0.
        """
        hosts = []
        for name, addresses in (a or {}).items():
            hosts += [f"{address} {name}" for address in addresses]
        settings = [
            "keep-in-foreground",
            "user=root",
            "pid-file=",
            f"listen-address={GATEWAY}",
            "bind-interfaces",
            "no-resolv",
            "no-hosts",
            f"addn-hosts={self.state_dir}/dns.hosts",
            "address=/#/",
        ]
        for service, targets in (srv or {}).items():
            settings += [f"srv-host={service},{target},{port},1,1" for target, port in targets]
        host.write_atomically(self.state_dir / "dns.hosts", "\n".join(hosts) + "\n")
        host.write_atomically(self.state_dir / "dns.conf", "\n".join(settings) + "\n")
        self.stop("dns")
        self.start(
            "dns",
            "dnsmasq",
            f"--conf-file={self.state_dir}/dns.conf",
            listens=lambda pid: is_listening_on(pid, "udp", 53),
        )

    # -- its machines

    def machine(
        self,
        name: str,
        *,
        flavour: str = "trixie",
        address: str,
        user_data: str = "#cloud-config\n{}\n",
        layers: Iterable[Path] = (),
        own_kernel: bool = False,
    ) -> Machine:
        """Make a machine with a disk of its own, and return it switched off.

        `layers` are directories that lie over the flavour's root file system and below the
        machine's own disk, the uppermost first. A copy of another machine's `upper` can be one.
        A machine with its `own_kernel` takes none.
        Raises `LabError` if the lab is not up, or if the name or the address is taken or bad.
        """
        self._check_new_machine(name, address)
        images.rootfs(flavour_named(flavour))
        record = Record(
            name=name,
            flavour=flavour,
            address=address,
            layers=tuple(str(Path(layer).resolve()) for layer in layers),
            own_kernel=own_kernel,
        )
        machine = self._machine_of(record)
        machine.directory.mkdir(parents=True, exist_ok=True)
        host.write_atomically(machine.directory / "machine.json", json.dumps(asdict(record)))
        machine.console_log.unlink(missing_ok=True)
        try:
            machine._prepare(user_data)
        except BaseException:
            machine.destroy()
            raise
        return machine

    def _check_new_machine(self, name: str, address: str) -> None:
        """Raise `LabError` unless a machine can be made with this name and address now."""
        if self._lock is None:
            raise LabError("the lab is not up: call up() first")
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,10}[a-z0-9]", name):
            raise LabError(f"{name!r} cannot name a machine: 2 to 12 of a-z, 0-9 and -")
        others = self.machines()
        if name in others:
            raise LabError(f"the lab has a machine {name} already; destroy() it first")
        for other in others.values():
            if other.address == address:
                raise LabError(f"{address} belongs to {other.name}")

    def machines(self) -> dict[str, Machine]:
        """Every machine of this lab, whichever process made it, by name."""
        machines = {}
        for path in sorted(self.machines_dir.glob("*/machine.json")):
            fields = json.loads(path.read_text(encoding="utf-8"))
            fields["layers"] = tuple(fields["layers"])
            record = Record(**fields)
            machines[record.name] = self._machine_of(record)
        return machines

    def _machine_of(self, record: Record) -> Machine:
        kind = UmlMachine if record.own_kernel else Machine
        return kind(lab=self, record=record)


def is_listening_on(pid: int, protocol: str, port: int) -> bool:
    """Whether something listens on `GATEWAY`, port `port`, in a process's network namespace.

    `protocol` is tcp or udp. Their tables below /proc/PID/net have addresses in hexadecimal digits,
    the last byte first.
    """
    address = "".join(f"{int(part):02X}" for part in reversed(GATEWAY.split(".")))
    try:
        text = Path(f"/proc/{pid}/net/{protocol}").read_text(encoding="ascii")
    except (FileNotFoundError, ProcessLookupError, OSError):
        return False
    return f" {address}:{port:04X} " in text
