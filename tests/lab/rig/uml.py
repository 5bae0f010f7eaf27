"""A machine with a kernel of its own: User-Mode Linux, which runs as a process of the box.

    machine = lab.machine("one", address="10.10.0.11", own_kernel=True)

It has what the box's kernel may lack: IPVS for `ingress`, ESP, WireGuard and cgroup v2. Its page
cache is its own, so `kill` loses what was not synced. Programs run on the real processor, but
system calls cost more, and it has one processor: use it only for what needs a kernel.

Its disk is a file with ext4, which is mounted at `root` until the first boot, and by `read` and
`write` while it is off. It has no `leader`, `upper` or `volumes`. Commands reach it through a
directory of the box (in_machine/command_server.py).
"""

from __future__ import annotations

import json
import os
import secrets
import shlex
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from tests.lab.rig import host, images, uml_kernel
from tests.lab.rig.flavours import Flavour
from tests.lab.rig.flavours import flavour as flavour_named
from tests.lab.rig.host import LabError, run
from tests.lab.rig.machine import BRIDGE, Machine

MEMORY = "1024M"
DISK = "6G"
ANSWER_POLL_S = 0.01
PEEK_TIMEOUT_S = 10

_SERVER = Path(__file__).parents[1] / "in_machine/command_server.py"
_SERVER_UNIT = """\
[Unit]
Description=Lab: run the tests' commands
DefaultDependencies=no
IgnoreOnIsolate=yes

[Service]
ExecStart=/usr/bin/python3 -I /usr/local/lib/command_server.py
StandardError=journal+console
"""
#: Starts the kernel. At a reboot, that executes its argv[0] again with its files still open, and
#: could not take its tap interface a second time. So argv[0] is this script, which closes them.
_START = """\
#!/bin/bash
for file in /proc/$$/fd/*; do
    fd=${{file##*/}}
    ((fd < 3 || fd == 255)) || exec {{fd}}>&-
done
exec -a "$0" {kernel} "$@"
"""
#: The name that the interface has in the lab's other machines.
_LINK = "[Match]\nOriginalName=vec0\n\n[Link]\nName=host0\n"


def disk_image(flavour: Flavour) -> Path:
    """The flavour's root file system as a sparse file with ext4, built if it is not there."""
    root = images.rootfs(flavour)

    def build(part: Path) -> None:
        host.prepare(packages={"e2fsprogs": "/usr/sbin/mkfs.ext4"})
        whole = "lazy_itable_init=0,lazy_journal_init=0"  # or each machine would write the rest
        run("mkfs.ext4", "-q", "-d", root, "-E", whole, part, DISK, timeout_s=600)

    kind = root.name.rpartition("-")[0]
    return images.stored(f"uml-{kind}", [root.name, DISK], build, ".ext4")


class UmlMachine(Machine):
    """A `Machine` in User-Mode Linux. The kernel's process stays the same through reboots."""

    @property
    def _disk(self) -> Path:
        return self.directory / "disk.ext4"

    @property
    def _shared(self) -> Path:
        return self.directory / "memory/shared"

    def _make_disk(self) -> None:
        if self.layers:
            raise LabError("a machine with its own kernel takes no layers")
        image = disk_image(flavour_named(self.flavour))
        run("cp", "--sparse=always", image, self._disk, timeout_s=300)
        self.root.mkdir()
        self.write("/etc/systemd/network/10-host0.link", _LINK)
        self.write("/etc/cloud/cloud.cfg.d/99-uml.cfg", "resize_rootfs: false\n")  # no resize2fs
        self.write("/usr/local/lib/command_server.py", _SERVER.read_text("utf-8"))
        self.write("/etc/systemd/system/lab-commands.service", _SERVER_UNIT)
        wanted = self.root / "etc/systemd/system/sysinit.target.wants/lab-commands.service"
        wanted.symlink_to("../lab-commands.service")

    def _mount(self) -> None:
        if not os.path.ismount(self.root):
            run("mount", "-o", "loop", self._disk, self.root, timeout_s=60)

    # -- switching it on and off

    def boot(self) -> None:
        if self.running:
            raise LabError(f"{self.name} is running already")
        kernel = self.directory / "linux"
        kernel.write_text(_START.format(kernel=shlex.quote(str(uml_kernel.kernel()))), "utf-8")
        kernel.chmod(0o755)
        self._sweep()
        if os.path.ismount(self.root):
            # A mount namespace that was made meanwhile keeps it mounted, with what is not written.
            run("mount", "-o", "remount,ro", self.root, timeout_s=120)
        host.unmount_below(self.directory)
        # The kernel maps a file as its memory, and /dev/shm may be too small for that.
        memory = self.directory / "memory"
        memory.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "memory", memory)
        self._shared.mkdir()
        groups = host.make_cgroups(self.lab.slug, f"m-{self.name}", leaf=True)
        self.lab.run("ip", "tuntap", "add", self.port, "mode", "tap", "vnet_hdr")
        self.lab.run("ip", "link", "set", self.port, "master", BRIDGE, "up")
        mac = ":".join(f"{int(part):02x}" for part in ("2", "0", *self.address.split(".")))
        process = host.spawn(
            *("nsenter", f"--net={self.lab.netns_path}", "--", "env", "-i", f"TMPDIR={memory}"),
            *("taskset", "--cpu-list", str(self._processor())),
            *(kernel, f"mem={MEMORY}", "seccomp=on", f"uml_dir={memory}", f"hostfs={self._shared}"),
            *(f"ubd0={self._disk}", "root=/dev/ubda", "rw", "con=null", "con0=null,fd:1"),
            # Without gro, it has no buffers for the large packets that the box's TCP sends.
            f"vec0:transport=tap,ifname={self.port},mac={mac},gro=1",
            "dummy.numdummies=0",
            "highres=off",  # or Go's programs would wake it every few microseconds
            log=self.console_log,
            groups=groups,
        )
        process.save(self._process_file)

    def _processor(self) -> int:
        """The box's processor that it stays on: each system call passes between two processes."""
        processors = sorted(os.sched_getaffinity(0))
        return processors[[*self.lab.machines()].index(self.name) % len(processors)]

    def _boot_id(self) -> object:
        return self.peek("/proc/sys/kernel/random/boot_id")

    def kill(self) -> None:
        """Cut its power: it ends at once, and what it had not written to its disk is lost."""
        for process in host.cgroup_processes(self.cgroup):
            process.signal(signal.SIGKILL)
        self._sweep()

    def _sweep(self) -> None:
        if self.lab.has_port(self.port):
            self.lab.run("ip", "link", "delete", self.port)
        super()._sweep()

    # -- commands and files in it

    def _execute(
        self, command: Sequence[str], timeout_s: float, input: str | None
    ) -> CompletedProcess[str]:
        answer = self._ask({"command": command, "input": input}, timeout_s)
        return CompletedProcess(command, answer["returncode"], answer["stdout"], answer["stderr"])

    def peek(self, path: str) -> str | None:
        try:
            text: str | None = self._ask({"path": path}, PEEK_TIMEOUT_S)["text"]
        except LabError:
            return None
        return text

    def _ask(self, request: Mapping[str, object], timeout_s: float) -> dict[str, Any]:
        """Return the answer of the machine's command server; `LabError` if none comes."""
        question = self._shared / f"{secrets.token_hex(8)}.request"
        answer = question.with_suffix(".answer")
        self._check_running("command")
        host.write_atomically(question, json.dumps(request))
        deadline = time.monotonic() + timeout_s
        try:
            while not answer.exists():
                self._check_running("command")
                if time.monotonic() > deadline:
                    raise LabError(f"{self.name} has not answered within {timeout_s:g} s")
                time.sleep(ANSWER_POLL_S)  # between two looks; those of `wait_until` are too few
            return dict(json.loads(answer.read_text("utf-8")))
        finally:
            question.unlink(missing_ok=True)
            answer.unlink(missing_ok=True)
