"""A machine of the lab: a systemd-nspawn container with systemd and an Engine of its own.

Its files lie in layers: the root file system of its flavour (flavours.py, images.py) below, what it
writes itself on top. Two processes of the box stand between the lab and a running machine:

    supervisor      a shell that starts the machine again after each reboot, until it is powered off
    └ nspawn        one for each boot
      └ leader      the machine's pid 1, which is its systemd
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import secrets
import shlex
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import CompletedProcess
from typing import TypeVar

from tests.lab.rig import host, images
from tests.lab.rig.flavours import flavour as flavour_named
from tests.lab.rig.host import CommandError, LabError, Process, Waiting, run, wait_until

GATEWAY = "10.10.0.1"
PREFIX_BITS = 16
BRIDGE = "br-lab"

#: The environment of commands in a machine: that of a root shell.
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "TERM": "xterm",
    "LANG": "C.UTF-8",
}

#: Begins a command line: the command gets this environment, and nothing of the box's.
_WITH_ENVIRONMENT = (
    "/usr/bin/env",
    "-i",
    *(f"{name}={value}" for name, value in ENVIRONMENT.items()),
)

#: Directories of a machine that lie on the box's own file system: its root is an overlay, on which
#: an Engine cannot store images. Relative to the machine's root, and to its `volumes` on the box.
VOLUMES = ("var/lib/docker", "var/lib/containerd")
#: The same for the System Engine, on machines with classic Swarm. Others have nothing at this
#: path until nodeagent makes it, as at a provider.
STATE_VOLUME = "var/lib/nodeagent"

#: Runs a machine until it is powered off or killed. nspawn with --keep-unit does not restart a
#: rebooted machine itself but exits with 133, EXIT_FORCE_RESTART (systemd: src/nspawn/nspawn.c).
#: Each boot gets a cgroup of its own: on cgroup v2 a used one takes no process any more.
_SUPERVISE = """
boot=0
while :; do
    boot=$((boot + 1))
    mkdir -p {groups}
    {command}
    rc=$?
    [ $rc = 133 ] || exit $rc
done
"""

_NETWORK = """\
[Match]
Name=host0

[Network]
Address={address}/{bits}
Gateway={gateway}
DNS={gateway}
LinkLocalAddressing=no
IPv6AcceptRA=no
"""


T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Record:
    """What machine.json holds about a machine, so that any process can find it again."""

    name: str
    flavour: str
    address: str
    layers: tuple[str, ...]  # directories on the box, the uppermost first
    own_kernel: bool = False  # then it is a `UmlMachine`


class Machine:
    """One machine, made by `Lab.machine` or found by `Lab.machines`.

    Everything here works from any process of the box, also on a machine that another one booted.
    What fails or takes too long raises `LabError`.
    """

    def __init__(self, *, lab, record: Record) -> None:
        self.lab = lab
        self.name = record.name
        self.flavour = record.flavour
        self.address = record.address
        self.layers = record.layers
        self.directory = lab.machines_dir / record.name
        #: Its name for systemd-nspawn, which has one list for the whole box: there may be other
        #: labs, with machines of the same name.
        self.id = f"m{hashlib.sha256(str(self.directory).encode()).hexdigest()[:11]}"
        self.root = self.directory / "root"
        #: What the machine has written over its lower layers. A copy can be a layer of others.
        self.upper = self.directory / "upper"
        #: Has the directories that are bound into the machine: `volumes/var/lib/docker` and so on.
        self.volumes = self.directory / "volumes"
        self.console_log = lab.logs_dir / f"{record.name}.console"

    def __repr__(self) -> str:
        return f"Machine({self.name!r}, {self.address})"

    # -- its present state

    @property
    def mounted_volumes(self) -> list[str]:
        """Those of `VOLUMES` and `STATE_VOLUME` that it has."""
        return [path for path in (*VOLUMES, STATE_VOLUME) if (self.volumes / path).is_dir()]

    @property
    def state(self) -> Path:
        """Where its /var/lib/nodeagent is on the box, whether it is on or off."""
        top = self.volumes if STATE_VOLUME in self.mounted_volumes else self.root
        return top / STATE_VOLUME

    @property
    def port(self) -> str:
        """The network interface on the lab's bridge that the machine's cable leads to."""
        return f"vb-{self.id}"

    @property
    def running(self) -> bool:
        """Whether it is switched on, which it also is during a reboot."""
        return self._find_supervisor() is not None

    @property
    def leader(self) -> int:
        """The pid on the box of the machine's pid 1.

        Raises `LabError` while there is none: the machine is off, or between two boots.
        """
        leader = self._find_leader()
        if leader is None:
            raise LabError(f"{self.name} is not running")
        return leader.pid

    def _find_supervisor(self) -> Process | None:
        """The process that keeps the machine on; None when it is off."""
        supervisor = Process.load(self._process_file)
        return supervisor if supervisor and supervisor.alive else None

    @property
    def _process_file(self) -> Path:
        return self.directory / "process.json"

    def _find_leader(self) -> Process | None:
        """The machine's pid 1; None while there is none."""
        supervisor = self._find_supervisor()
        if supervisor is None:
            return None
        for nspawn in supervisor.children():
            for child in nspawn.children():
                # NSpid has the pid in each namespace, the innermost last (proc(5)).
                if _process_status(child.pid, "NSpid").split()[1:] == ["1"]:
                    return child
        return None

    @property
    def cgroup(self) -> str:
        """The cgroup of all processes of the machine, and of nspawn."""
        return f"{self.lab.slug}/m-{self.name}"

    # -- switching it on and off

    def boot(self) -> None:
        """Switch it on and return at once (then `wait_booted`); `LabError` if it is on already.

        A cable that was `cut` is whole again after it.
        """
        if self.running:
            raise LabError(f"{self.name} is running already")
        self._sweep()
        self._mount()
        self.console_log.parent.mkdir(parents=True, exist_ok=True)
        supervisor = host.spawn(
            "/bin/sh",
            "-c",
            self._supervisor_script(),
            log=self.console_log,
            groups=self.lab.make_service_groups(),
        )
        supervisor.save(self._process_file)

    def _supervisor_script(self) -> str:
        """The shell script that keeps the machine on, with its cgroups and command filled in."""
        groups = host.make_cgroups(self.lab.slug, f"m-{self.name}", leaf=False)
        boot_groups = " ".join(f"{shlex.quote(str(group))}/boot$boot" for group in groups)
        # nsenter --net, not ip netns exec: the latter remounts /sys, which hides cgroup v1.
        nspawn = ["nsenter", f"--net={self.lab.netns_path}", "--", *self._nspawn()]
        # The groups come into the command after the quoting: the shell has to fill in $boot.
        quoted = shlex.join(host.into_groups(["@groups@"], *nspawn))
        command = quoted.replace("@groups@", boot_groups)
        return _SUPERVISE.format(groups=boot_groups, command=command)

    def _nspawn(self) -> list[str]:
        """The command line that boots the machine once."""
        command: list[str] = []
        is_on_cgroup_v1 = host.has_cgroup_v1() and flavour_named(self.flavour).boots_on_cgroup_v1
        if not is_on_cgroup_v1:
            # The machine gets the controllers that the box has left for v2: often none, so that
            # its containers run but cannot be limited.
            command += ["/usr/bin/env", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1"]
        command += [
            "systemd-nspawn",
            "--quiet",
            "--boot",
            f"--directory={self.root}",
            f"--machine={self.id}",
            f"--hostname={self.name}",
            f"--network-bridge={BRIDGE}",
            "--register=no",
            "--keep-unit",
            "--capability=all",
            "--system-call-filter=@keyring bpf add_key keyctl @mount",
            "--resolv-conf=off",
            "--timezone=off",
            "--link-journal=no",
            "--console=read-only",
        ]
        command += [f"--bind={self.volumes / path}:/{path}" for path in self.mounted_volumes]
        if Path("/dev/net/tun").exists():
            command.append("--bind=/dev/net/tun")
        command += ["--", "--show-status=yes"]
        if is_on_cgroup_v1:
            # systemd 256 and 257 refuse cgroup v1 without this argument; older ones ignore it.
            command.append("SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1")
        return command

    def wait_booted(self, timeout_s: float = 60) -> str:
        """Wait until systemd has no job left; returns `running` or `degraded`."""

        def final_state() -> str | Waiting:
            self._check_running("boot")
            state = self._output_of("systemctl", "is-system-running")
            return state if state in ("running", "degraded") else Waiting(state)

        return self._wait(final_state, timeout_s, "the boot")

    def wait_cloud_init(self, timeout_s: float = 60) -> Mapping[str, object]:
        """Wait until cloud-init is done with this boot; returns `v1` of its result.json.

        cloud-init's own errors are in `errors` there, and raise nothing here.
        """

        def result() -> Mapping[str, object] | Waiting:
            self._check_running("cloud-init")
            text = self._output_of("cat", "/run/cloud-init/result.json")
            if not text.startswith("{"):
                return Waiting(text)
            document = json.loads(text)["v1"]
            assert isinstance(document, dict)
            return document

        return self._wait(result, timeout_s, "cloud-init's end")

    def reboot(self, timeout_s: float = 60) -> None:
        """Reboot it cleanly; returns when the next boot has begun (then `wait_booted`)."""
        former_boot = self._boot_id()
        self.run("systemctl", "--no-block", "reboot")

        def is_booting_again() -> bool | Waiting:
            self._check_running("reboot")
            return Waiting("shutting down") if self._boot_id() in (None, former_boot) else True

        self._wait(is_booting_again, timeout_s, "the reboot")

    def _boot_id(self) -> object:
        """What differs from one boot to the next; None between two."""
        return self._find_leader()

    def power_off(self, timeout_s: float = 60) -> None:
        """Shut it down cleanly, as by the power button; returns when it is off. Its disk stays."""
        self.run("systemctl", "--no-block", "poweroff")
        self._wait(
            lambda: Waiting("still on") if self.running else True, timeout_s, "the power-off"
        )
        self._sweep()

    def kill(self) -> None:
        """Cut its power: every process of the machine ends at once, and its disk stays as it was.

        Unlike on real hardware, what processes had written but not synced is kept, for the page
        cache is the box's. Does nothing to a machine that is off.
        """
        supervisor = self._find_supervisor()
        leader = self._find_leader()
        if supervisor:
            supervisor.kill()  # first, for it would boot a machine again that is just rebooting
        if leader:
            leader.signal(signal.SIGKILL)
        self._sweep()

    def _sweep(self) -> None:
        """Remove what the machine has left on the box when it went off, so that it can boot again.

        That may be processes, its cgroups, its network port and nspawn's directories. If it has no
        cgroup, nothing is left.
        """
        if not any((top / self.cgroup).exists() for top, _ in host.cgroup_hierarchies()):
            return
        self._end_processes()
        host.remove_cgroups(self.cgroup)
        # The kernel removes the port some time after the last process of the machine's namespace.
        wait_until(lambda: not self.lab.has_port(self.port), 10, f"{self.port} to go away")
        # nspawn leaves these directories when it is killed, or where /run is on disk. Since systemd
        # 257 it does not start where the second one is.
        for name in ("propagate", "unix-export"):
            directory = Path("/run/systemd/nspawn", name, self.id)
            host.unmount_below(directory)
            with contextlib.suppress(OSError):
                directory.rmdir()
        self._process_file.unlink(missing_ok=True)

    def _end_processes(self) -> None:
        """Wait until no process of the machine is left, and kill those that stay."""

        def ended() -> bool | Waiting:
            remaining = host.cgroup_processes(self.cgroup)
            return Waiting(remaining) if remaining else True

        try:
            # nspawn needs a moment: it tidies up when its machine is gone.
            wait_until(ended, 5, f"the end of {self.name}'s processes")
        except LabError:
            # Only the lab puts processes into these groups, so all that are in them are the lab's.
            for process in host.cgroup_processes(self.cgroup):
                process.signal(signal.SIGKILL)
            wait_until(ended, 10, f"the end of {self.name}'s killed processes")

    def destroy(self) -> None:
        """Cut its power, and remove it with its disk; the console log stays."""
        self.kill()
        host.unmount_below(self.directory)
        host.remove_tree(self.directory)

    # -- its cable

    def cut(self) -> None:
        """Take the machine off the network: no packet passes, but its link stays up.

        That is how a machine sees a partition. Taking its port down instead would take away the
        carrier, and with it the address that systemd-networkd manages.
        """
        self._set_port_state(0)

    def heal(self) -> None:
        """Undo `cut`."""
        self._set_port_state(3)

    def _set_port_state(self, state: int) -> None:
        """Set the state of the machine's port: 0 is disabled, 3 is forwarding (bridge(8))."""
        self.lab.run("bridge", "link", "set", "dev", self.port, "state", str(state), timeout_s=10)

    # -- commands and files in it

    def run(
        self,
        *argv: str,
        timeout_s: float = 30,
        check: bool = True,
        input: str | None = None,
    ) -> CompletedProcess[str]:
        """Run a command as root in the machine, in its namespaces and in pid 1's cgroup.

        Returns its exit code and output. Raises `CommandError` on an exit code other than 0, unless
        `check` is off; and in any case after `timeout_s` seconds, which end the command.
        """
        command = [*_WITH_ENVIRONMENT, "/usr/bin/timeout", "--kill-after=2", str(timeout_s), *argv]
        began = time.monotonic()
        # timeout(1) ends the command from inside. To end nsenter would leave it running.
        completed = self._execute(command, timeout_s + 10, input)
        # timeout(1) exits with 124, or 137 where it had to kill. So may a command by itself.
        is_late = completed.returncode in (124, 137) and time.monotonic() - began >= timeout_s
        if is_late or (check and completed.returncode != 0):
            reason = f"no end within {timeout_s:g} s" if is_late else f"exit {completed.returncode}"
            streams = (completed.stdout.strip(), completed.stderr.strip())
            output = "\n".join(filter(None, streams))[-3000:]
            raise CommandError(f"{self.name}: {shlex.join(argv)[:500]}: {reason}\n{output}")
        completed.args = list(argv)
        return completed

    def sh(self, script: str, *, timeout_s: float = 30, check: bool = True) -> str:
        """Run a shell script (`sh -eu`) in the machine; returns its output without the last \\n.

        Raises as `run` does.
        """
        completed = self.run("sh", "-euc", script, timeout_s=timeout_s, check=check)
        return completed.stdout.rstrip("\n")

    def _execute(
        self, command: Sequence[str], timeout_s: float, input: str | None
    ) -> CompletedProcess[str]:
        return run(*self._enter(*command), timeout_s=timeout_s, check=False, input=input)

    def _enter(self, *argv: str) -> list[str]:
        """The command line that runs this command in the machine, from the box."""
        leader = self.leader
        nsenter = ["nsenter", f"--target={leader}", "--all", "--root", "--wd", "--", *argv]
        return host.into_groups(host.cgroups_of(leader), *nsenter)

    def enter(self) -> list[str]:
        """The command line that gives a person a root shell in the machine."""
        # script(1) opens a terminal of the machine's own: the box's is not in its /dev.
        shell = ("/usr/bin/script", "--quiet", "--command", "/bin/bash --login", "/dev/null")
        return self._enter(*_WITH_ENVIRONMENT, *shell)

    def _run_on_disk(self, *argv: str, input: str | None = None) -> CompletedProcess[str]:
        """Run a command on the machine's files: in the machine if it is on, else by chroot.

        Raises `LabError` for a file in one of the `VOLUMES` of a machine that is off: they are not
        mounted then.
        """
        if self.running:
            return self.run(*argv, input=input)
        if any(path.startswith(f"/{volume}/") for path in argv for volume in self.mounted_volumes):
            raise LabError(f"{self.name} is off: look into {self.volumes} for {argv[-1]}")
        self._mount()
        return run("chroot", self.root, *argv, input=input, timeout_s=30)

    def peek(self, path: str) -> str | None:
        """The text of a file, read without a process in the machine; None if it is off or has none.

        Conditions of `wait_until` read ten times a second, and must not slow down the machine.
        """
        try:
            return Path(f"/proc/{self.leader}/root{path}").read_text("utf-8")
        except (LabError, OSError):
            return None

    def read(self, path: str) -> str:
        """The text of a file, whether the machine is on or off; `LabError` without such a file."""
        return self._run_on_disk("cat", path).stdout

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file whole or not at all, with its directories, the machine being on or off."""
        script = (
            'mkdir -p "$(dirname "$1")"; rm -f "$1.part"; (umask 077; cat > "$1.part"); '
            'chmod "$2" "$1.part"; mv "$1.part" "$1"'
        )
        self._run_on_disk("sh", "-euc", script, "write", path, f"{mode:o}", input=text)

    def journal(self, unit: str = "", since: str = "") -> str:
        """The machine's journal, or what one `unit` wrote into it.

        `since` is a time as journalctl(1) takes it, such as "-5min".
        """
        command = ["journalctl", "--no-pager", "--output=short-precise", "--no-hostname"]
        if unit:
            command.append(f"--unit={unit}")
        if since:
            command.append(f"--since={since}")
        return self.run(*command).stdout

    # -- inner workings

    def _output_of(self, *argv: str) -> str:
        """What a command prints, or why it could not run: the machine may be about to boot."""
        try:
            completed = self.run(*argv, check=False, timeout_s=10)
        except LabError as error:
            return str(error)
        return (completed.stdout or completed.stderr).strip()

    def _check_running(self, phase: str) -> None:
        if not self.running:
            raise LabError(f"{self.name} went off during its {phase}{self._console_end()}")

    def _wait(self, condition: Callable[[], T | Waiting], timeout_s: float, event: str) -> T:
        """`wait_until`, with the end of the console log in its error."""
        try:
            return wait_until(condition, timeout_s, f"{event} of {self.name}")
        except LabError as error:
            if str(self.console_log) in str(error):
                raise
            raise LabError(f"{error}{self._console_end()}") from error

    def _console_end(self) -> str:
        """The last lines of the console log, to be put behind the text of an error."""
        try:
            text = self.console_log.read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            text = "(nothing)"
        # Without the escape sequences with which systemd colours its messages.
        plain = re.sub(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x1b\x07]*(\x1b\\|\x07)|.)", "", text)
        lines = [line.rstrip() for line in plain.splitlines() if line.strip()]
        return f"\n{self.console_log} ends:\n" + "\n".join(lines[-20:])

    def _mount(self) -> None:
        """Mount the machine's root, unless it is mounted."""
        if os.path.ismount(self.root):
            return
        lower_layers = [*self.layers, str(images.rootfs(flavour_named(self.flavour)))]
        options = (
            f"lowerdir={':'.join(lower_layers)},upperdir={self.upper},workdir={self.directory}/work"
        )
        run("mount", "-t", "overlay", "-o", options, "overlay", self.root, timeout_s=30)

    def _make_disk(self) -> None:
        for directory in (self.root, self.upper, self.directory / "work"):
            directory.mkdir(parents=True)
        for path in VOLUMES:
            (self.volumes / path).mkdir(parents=True)
        if flavour_named(self.flavour).swarm_mode == "classic":
            (self.volumes / STATE_VOLUME).mkdir()

    def _prepare(self, user_data: str) -> None:
        """Make the machine's disk, and write its name, its address and cloud-init's seed."""
        self._make_disk()
        self._mount()
        network = _NETWORK.format(address=self.address, bits=PREFIX_BITS, gateway=GATEWAY)
        # Another instance id each time: by it cloud-init tells a copied disk from the first one.
        meta_data = (
            f"instance-id: {self.name}-{secrets.token_hex(4)}\nlocal-hostname: {self.name}\n"
        )
        seed = "/var/lib/cloud/seed/nocloud"
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/systemd/network/10-host0.network", network)
        self.write(f"{seed}/meta-data", meta_data)
        self.write(f"{seed}/user-data", user_data, mode=0o600)


def _process_status(pid: int, key: str) -> str:
    """The value of a key in /proc/PID/status; "" if the process or the key is not there."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(encoding="utf-8").splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return ""
    return next((line.split(":", 1)[1] for line in lines if line.startswith(f"{key}:")), "")
