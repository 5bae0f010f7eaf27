"""The step `kernel`: the kernel accounts for memory and swap, or `status` says why it cannot.

Without accounting `docker run --memory` limits nothing. Whether it is on is decided when the kernel
starts, by its command line. So the step puts words for it into GRUB's configuration, runs
update-grub, and reboots the machine: once in its life, and never while that would harm a Swarm.

A node works without accounting, too. So this step never blocks: what cannot be had is done, with
the reason in its summary. docs/decisions/0010 has what kernels and distributions make of the words.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import Reboot, RemoveFile, RestartUnit, StartUnit, WriteFile
from nodeagent.converge.plan import Plan, Step, change, done, wait
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.swarm import mode

CGROUP = Path("/sys/fs/cgroup")
PROC = Path("/proc")

# Files that are there only where accounting is on. cgroup v2 has them in every cgroup but the root,
# such as the one units run in; v1 in every one (Documentation/admin-guide: cgroup-v2,
# cgroup-v1/memory).
SWAP_V2 = CGROUP / "system.slice/memory.swap.max"
MEMORY_V1 = CGROUP / "memory/memory.limit_in_bytes"
SWAP_V1 = CGROUP / "memory/memory.memsw.limit_in_bytes"

# As systemd-detect-virt(1) finds them (https://systemd.io/CONTAINER_INTERFACE/).
CONTAINER_MARKS = (str(paths.IN_CONTAINER), "/run/.containerenv", "/.dockerenv")

# Words of the kernel's command line, of kernel-parameters.txt: these turn accounting on, those that
# match the second turn it off.
ASKED = "cgroup_enable=memory swapaccount=1"
SWITCHED_OFF = re.compile(r"cgroup_disable=(.*,)?memory(,|$)|swapaccount=0$")

# GRUB's configuration is a shell script, and this file is read last. It also takes out what turns
# accounting off: current kernels of Debian, like all that nobody patched, do not know
# cgroup_enable=, and a cgroup_disable= is final there (docs/decisions/0010).
DROP_IN = rf"""# Put here by nodeagent, for kernel.memory_accounting in {paths.SPEC}.
nodeagent_allow() {{
    printf ' %s ' "$*" | sed -E 's/( cgroup_disable=[^ ]*)\bmemory\b/\1/g
        s/ (cgroup_disable=,*|swapaccount=0) / /g'
}}
GRUB_CMDLINE_LINUX="$(nodeagent_allow "$GRUB_CMDLINE_LINUX"){ASKED}"
GRUB_CMDLINE_LINUX_DEFAULT="$(nodeagent_allow "$GRUB_CMDLINE_LINUX_DEFAULT")"
"""


@dataclass(frozen=True)
class KernelState:
    """What the kernel accounts for, and what could be done about it."""

    cgroup: str  # v1 | hybrid | v2: where the Engine looks for memory, v1 in hybrid
    memory: bool  # whether accounting of it is on
    swap: bool
    drop_in: str | None = None  # our file for GRUB; None: there is none
    # The rest is looked at only where memory or swap is off.
    is_container: bool = False
    release: str = ""  # as `uname -r`
    boot_id: str = ""  # another one with every boot
    command_line: str = ""  # with which the running kernel was started
    config: str = ""  # the kernel's build configuration; "": not known
    has_grub: bool = False
    grub_config: str = ""  # what update-grub makes of all files, our drop-in among them
    grub_unit: Unit = Unit("not-found", "inactive")  # runs update-grub; active once it has
    rebooted_in: str = ""  # the boot in which the one reboot was asked for; "": not yet
    is_going_down: bool = False  # the reboot has been asked for in this boot
    is_in_cloud_init: bool = False  # user-data is still at work, and a reboot would cut it off
    is_member: bool = False  # of a Swarm, whose other members it has to mind


def observe(_spec: NodeSpec, host: Host) -> KernelState:
    """Look whether accounting is on, and only where it is off for the reasons."""
    files = host.files

    def text(path: Path) -> str:
        return (files.read(path) or "").strip()

    # Only a root of cgroup v2 has this file; hybrid has one beside the hierarchies of v1.
    if files.exists(CGROUP / "cgroup.controllers"):
        cgroup = "v2"
        memory = "memory" in text(CGROUP / "cgroup.controllers").split()
        swap = files.exists(SWAP_V2)
    else:
        cgroup = "hybrid" if files.exists(CGROUP / "unified/cgroup.controllers") else "v1"
        memory = files.exists(MEMORY_V1)
        swap = files.exists(SWAP_V1)
    drop_in = files.read(paths.GRUB_DROP_IN)
    if memory and swap:
        return KernelState(cgroup, memory, swap, drop_in)

    release = text(PROC / "sys/kernel/osrelease")
    has_cloud_init_ended = files.exists(paths.CLOUD_INIT_RESULT)
    swarm_state = mode.data_root(host) / mode.SWARM_STATE
    return KernelState(
        cgroup,
        memory,
        swap,
        drop_in,
        is_container=any(files.exists(Path(mark)) for mark in CONTAINER_MARKS),
        release=release,
        boot_id=text(paths.BOOT_ID),
        command_line=text(PROC / "cmdline"),
        config=text(Path(f"/boot/config-{release}")),
        has_grub=files.exists(paths.UPDATE_GRUB) and files.exists(paths.GRUB_CONFIG),
        grub_config=text(paths.GRUB_CONFIG),
        grub_unit=host.systemd.unit(paths.GRUB_UNIT),
        rebooted_in=text(paths.KERNEL_REBOOT),
        is_going_down=files.exists(paths.REBOOT_REQUESTED),
        is_in_cloud_init=files.exists(paths.CLOUD_INIT_ENABLED) and not has_cloud_init_ended,
        is_member=files.exists(paths.SWARM_MODE) or files.exists(swarm_state),
    )


def diff(spec: NodeSpec, state: KernelState) -> Plan:
    """Turn accounting on, by a file for GRUB, update-grub and a reboot, in this order."""
    if not spec.kernel.memory_accounting:
        return done("memory accounting is as the kernel has it")
    if state.memory and state.swap:
        return done(f"memory and swap accounting on (cgroup {state.cgroup})")
    missing = "swap" if state.memory else "memory"
    off = f"{missing} accounting is off (cgroup {state.cgroup})"
    code: ReasonCode = "swap-accounting-off" if state.memory else "memory-accounting-off"
    reason = _why_not(state)
    if reason:
        return done(f"{off} and cannot be turned on: {reason}", code=code)
    if not _is_in_grub(state):
        return _put_into_grub(state)
    if spec.kernel.reboot == "never":
        return done(f"{off} until the next reboot, which the spec leaves to you", code=code)
    return replace(_reboot_once(state, off), code=code)


def _put_into_grub(state: KernelState) -> Plan:
    """Write our drop-in, and have GRUB's configuration made again with it."""
    if state.drop_in != DROP_IN:
        return change(WriteFile(paths.GRUB_DROP_IN, DROP_IN, 0o644))
    if state.grub_unit.active == "activating":
        return wait("update-grub to end")
    return change(StartUnit(paths.GRUB_UNIT))


def _reboot_once(state: KernelState, off: str) -> Plan:
    """Reboot this machine, after a note that makes it the only time.

    The note holds the id of this boot. In any later boot it says that the reboot has been tried, so
    no machine reboots for ever.
    """
    if state.is_going_down:
        return wait("the reboot that turns it on")
    if state.is_in_cloud_init:
        return wait("cloud-init to end, before the reboot that turns it on")
    if not state.rebooted_in:
        return change(WriteFile(paths.KERNEL_REBOOT, f"{state.boot_id}\n", 0o600))
    if state.is_member:  # the step `restart` does it, under its lock
        return done(f"{off} until the reboot that turns it on")
    return change(Reboot(paths.REBOOT_REQUESTED, f"{off}, and is on after it"))


def undo(_spec: NodeSpec, state: KernelState) -> Plan:
    """Take our words from the kernel's next command line.

    The drop-in is emptied first and removed last. An empty one shows a run that was killed that
    update-grub is still to be run.
    """
    if state.drop_in is None:
        return done("the kernel's command line has nothing from nodeagent")
    if state.drop_in:
        return change(WriteFile(paths.GRUB_DROP_IN, "", 0o644))
    return change(
        RestartUnit(paths.GRUB_UNIT, "the kernel's command line as it was"),
        RemoveFile(paths.KERNEL_REBOOT),
        RemoveFile(paths.GRUB_DROP_IN),
    )


def _why_not(state: KernelState) -> str:
    """Return why nothing more can be done to turn accounting on; "" where something can."""
    if state.is_container:
        return "a container has its host's kernel"
    if state.rebooted_in not in ("", state.boot_id):
        return f"still off after the one reboot for it (recorded in {paths.KERNEL_REBOOT})"
    if _asks_for_accounting(state.command_line):
        return f"the kernel was started with {ASKED}"
    if state.memory and not _heeds_swapaccount(state):
        return f"kernel {state.release} has no switch for it"
    build_options = state.config.splitlines()
    if build_options and "CONFIG_MEMCG=y" not in build_options:
        return f"kernel {state.release} is built without it"
    if state.cgroup != "v2" and "# CONFIG_MEMCG_V1 is not set" in build_options:
        return f"kernel {state.release} has it for cgroup v2 alone"
    if not state.has_grub:
        return f"there is no GRUB here to start the kernel with {ASKED}"
    if not state.grub_unit.exists or state.grub_unit.active == "failed":
        return f"update-grub fails (systemctl status {paths.GRUB_UNIT})"
    if state.grub_unit.is_active and not _is_in_grub(state):  # it has run in this boot
        return f"update-grub ignores {paths.GRUB_DROP_IN}"
    return ""


def _heeds_swapaccount(state: KernelState) -> bool:
    """Whether swapaccount=1 turns on the accounting of swap that is off here.

    It can be off by default before Linux 5.8 (commit 2d1c498072de), and by swapaccount=0 before 6.1
    (b25806dcd3d5). Later kernels have no switch for it.
    """
    if state.config and "CONFIG_MEMCG_SWAP=y" not in state.config.splitlines():
        return False
    numbers = re.findall(r"\d+", state.release)
    version = tuple(int(number) for number in numbers[:2])
    if "swapaccount=0" in state.command_line.split():
        return version < (6, 1)
    return version < (5, 8)


def _asks_for_accounting(command_line: str) -> bool:
    """Whether all of ASKED is on a kernel's command line, and nothing that turns it off."""
    words = command_line.split()
    if not set(ASKED.split()) <= set(words):
        return False
    return not any(SWITCHED_OFF.match(word) for word in words)


def _is_in_grub(state: KernelState) -> bool:
    """Whether the first entry of grub.cfg asks for it, which is the one that GRUB boots."""
    first_entry = re.search(r"^\s*linux(16|efi)?\s(.*)", state.grub_config, re.MULTILINE)
    return first_entry is not None and _asks_for_accounting(first_entry[2])


STEP = Step("kernel", requires=("identity",), observe=observe, diff=diff, undo=undo)
