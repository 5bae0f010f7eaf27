"""QEMU: the arguments that start it, and a program that keeps a machine on over its reboots.

`python -m tests.lab.rig.qemu COMMAND…` is that program, which droplet.py starts for each droplet.

The lab uses software emulation only, so that it needs nothing of the box's processor: a cloud
machine may show /dev/kvm and hang on it.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

UEFI = "/usr/share/qemu-efi-aarch64/QEMU_EFI.fd"

#: The fastest options for emulation, measured on a boot until cloud-init's end; `-cpu max` is slow.
_EMULATORS = {
    "amd64": ("qemu-system-x86_64", "-machine", "pc,hpet=off", "-cpu", "qemu64,svm=off"),
    # The core of Ampere's Altra. The kernel finds the SMBIOS tables only through UEFI.
    "arm64": ("qemu-system-aarch64", "-machine", "virt", "-cpu", "neoverse-n1", "-bios", UEFI),
}


def machine(*, memory_mib: int, cpus: int = 1, architecture: str = "amd64") -> list[str]:
    """The command line of a machine without disk and network; `architecture` is Debian's name."""
    return [
        *_EMULATORS[architecture],
        *("-accel", "tcg,thread=multi,tb-size=512"),
        *("-nodefaults", "-display", "none", "-m", str(memory_mib), "-smp", str(cpus)),
    ]


def disk(path: Path, kind: str) -> list[str]:
    """The arguments for a disk; `kind` is the format of its file, `raw` or `qcow2`.

    To kill QEMU is then to cut the machine's power. What the machine has flushed is with the box's
    kernel, for that much `cache=unsafe` does at a flush. What it has not may be gone.
    """
    return ["-drive", f"file={path},format={kind},if=virtio,cache=unsafe"]


def keep_on(argv: list[str]) -> int:
    """Run a machine until it is switched off, and return the exit code of the last QEMU.

    Each boot has a QEMU of its own, since a reset within one takes 15 s more. Standard output gets
    the lines "boot N" and "ended: REASON" for each.
    """
    boot = 0
    while True:
        boot += 1
        print(f"boot {boot}", flush=True)
        command = [*argv, "-no-reboot", "-qmp", "stdio"]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as machine:
            assert machine.stdin
            assert machine.stdout
            machine.stdin.write('{"execute": "qmp_capabilities"}\n')
            machine.stdin.flush()
            reason = ""
            for line in machine.stdout:
                message = json.loads(line)
                if message.get("event") == "SHUTDOWN":
                    reason = message["data"]["reason"]
        print(f"ended: {reason or machine.returncode}", flush=True)
        if reason != "guest-reset":
            return machine.returncode


if __name__ == "__main__":
    sys.exit(keep_on(sys.argv[1:]))
