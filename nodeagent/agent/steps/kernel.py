"""The step `kernel`: turns on memory and swap accounting, or reports in `status` why it cannot.

Without accounting, `docker run --memory` limits nothing. The kernel's command line decides at boot
whether it is on. So the step adds parameters to GRUB's configuration, runs update-grub, and reboots
the machine: at most once ever, and never while that would harm a Swarm.

A node also works without accounting, so this step never blocks. If accounting cannot be turned on,
the step is done, with the reason in its summary. docs/decisions/0010 says how kernels and
distributions treat the parameters.
"""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge.changes import Reboot, RemoveFile, RestartUnit, StartUnit, WriteFile
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.spec.spec import NodeSpec

CGROUP = Path("/sys/fs/cgroup")
PROC = Path("/proc")

# These files exist only where accounting is on. cgroup v2 has them in every cgroup but the root,
# such as the one that units run in, and v1 in every cgroup (Documentation/admin-guide: cgroup-v2,
# cgroup-v1/memory).
SWAP_V2 = CGROUP / "system.slice/memory.swap.max"
MEMORY_V1 = CGROUP / "memory/memory.limit_in_bytes"
SWAP_V1 = CGROUP / "memory/memory.memsw.limit_in_bytes"

# The files by which systemd-detect-virt(1) detects a container
# (https://systemd.io/CONTAINER_INTERFACE/).
CONTAINER_MARKERS = (str(paths.IN_CONTAINER), "/run/.containerenv", "/.dockerenv")

# The kernel parameters that turn accounting on, and those that turn it off (kernel-parameters.txt).
ACCOUNTING_PARAMETERS = "cgroup_enable=memory swapaccount=1"
DISABLING_PARAMETER = re.compile(r"cgroup_disable=(.*,)?memory(,|$)|swapaccount=0$")

# GRUB's configuration is a shell script, and this file is read last. It also removes parameters
# that turn accounting off: Debian's current kernels, like all unpatched ones, do not know
# cgroup_enable=, so nothing overrides a cgroup_disable= there (docs/decisions/0010).
DROP_IN = rf"""# Put here by nodeagent, for kernel.memory_accounting in {paths.SPEC}.
nodeagent_allow() {{
    printf ' %s ' "$*" | sed -E 's/( cgroup_disable=[^ ]*)\bmemory\b/\1/g
        s/ (cgroup_disable=,*|swapaccount=0) / /g'
}}
GRUB_CMDLINE_LINUX="$(nodeagent_allow "$GRUB_CMDLINE_LINUX"){ACCOUNTING_PARAMETERS}"
GRUB_CMDLINE_LINUX_DEFAULT="$(nodeagent_allow "$GRUB_CMDLINE_LINUX_DEFAULT")"
"""


@frozen_dataclass
class KernelState:
    """What the kernel accounts for, and what is needed to turn accounting on."""

    cgroup: str  # v1 | hybrid | v2; in hybrid mode the Engine uses the memory controller of v1
    memory: bool  # whether memory accounting is on
    swap: bool
    drop_in: str | None = None  # our file for GRUB; None: there is none
    # The rest is observed only if memory or swap accounting is off.
    is_container: bool = False
    release: str = ""  # as `uname -r`
    boot_id: str = ""  # changes with every boot
    command_line: str = ""  # with which the running kernel was started
    config: str = ""  # the kernel's build configuration; "": not known
    has_grub: bool = False
    grub_config: str = ""  # grub.cfg, which update-grub generates from our drop-in and others
    grub_unit: Unit = Unit("not-found", "inactive")  # runs update-grub; active once it has
    reboot_boot_id: str = ""  # the boot in which the one reboot was requested; "": not yet
    is_going_down: bool = False  # the reboot has been requested in this boot
    is_cloud_init_running: bool = False  # a reboot would interrupt the user-data
    is_swarm_member: bool = False  # so a reboot has to be coordinated with other nodes


def observe(_spec: NodeSpec, host: Host) -> KernelState:
    """Observe whether accounting is on and, only if it is off, why."""
    files = host.files

    def read_stripped(path: Path) -> str:
        return (files.read(path) or "").strip()

    # Only the root of cgroup v2 has this file. Hybrid mode has one next to the v1 hierarchies.
    if files.exists(CGROUP / "cgroup.controllers"):
        cgroup = "v2"
        memory = "memory" in read_stripped(CGROUP / "cgroup.controllers").split()
        swap = files.exists(SWAP_V2)
    else:
        cgroup = "hybrid" if files.exists(CGROUP / "unified/cgroup.controllers") else "v1"
        memory = files.exists(MEMORY_V1)
        swap = files.exists(SWAP_V1)
    drop_in = files.read(paths.GRUB_DROP_IN)
    if memory and swap:
        return KernelState(cgroup, memory, swap, drop_in)

    release = read_stripped(PROC / "sys/kernel/osrelease")
    has_cloud_init_ended = files.exists(paths.CLOUD_INIT_RESULT)
    swarm_state = swarm_mode.data_root(host) / swarm_mode.SWARM_STATE
    return KernelState(
        cgroup,
        memory,
        swap,
        drop_in,
        is_container=any(files.exists(Path(marker)) for marker in CONTAINER_MARKERS),
        release=release,
        boot_id=read_stripped(paths.BOOT_ID),
        command_line=read_stripped(PROC / "cmdline"),
        config=read_stripped(Path(f"/boot/config-{release}")),
        has_grub=files.exists(paths.UPDATE_GRUB) and files.exists(paths.GRUB_CONFIG),
        grub_config=read_stripped(paths.GRUB_CONFIG),
        grub_unit=host.systemd.unit(paths.GRUB_UNIT),
        reboot_boot_id=read_stripped(paths.KERNEL_REBOOT),
        is_going_down=files.exists(paths.REBOOT_REQUESTED),
        is_cloud_init_running=files.exists(paths.CLOUD_INIT_ENABLED) and not has_cloud_init_ended,
        is_swarm_member=files.exists(paths.SWARM_MODE) or files.exists(swarm_state),
    )


def diff(spec: NodeSpec, state: KernelState) -> Plan:
    """Turn accounting on: write a drop-in for GRUB, run update-grub, and reboot, in this order."""
    if not spec.kernel.memory_accounting:
        return done("memory accounting is as the kernel has it")
    if state.memory and state.swap:
        return done(f"memory and swap accounting on (cgroup {state.cgroup})")
    missing = "swap" if state.memory else "memory"
    off_message = f"{missing} accounting is off (cgroup {state.cgroup})"
    code: ReasonCode = "swap-accounting-off" if state.memory else "memory-accounting-off"
    reason = _why_cannot_enable(state)
    if reason:
        return done(f"{off_message} and cannot be turned on: {reason}", code=code)
    if not _is_enabled_in_grub(state):
        return _update_grub(state)
    if spec.kernel.reboot == "never":
        return done(f"{off_message} until the next reboot, which the spec leaves to you", code=code)
    return replace(_reboot_once(state, off_message), code=code)


def _update_grub(state: KernelState) -> Plan:
    """Write our drop-in, and then regenerate GRUB's configuration."""
    if state.drop_in != DROP_IN:
        return change(WriteFile(paths.GRUB_DROP_IN, DROP_IN, 0o644))
    if state.grub_unit.active == "activating":
        return wait("update-grub to end")
    return change(StartUnit(paths.GRUB_UNIT))


def _reboot_once(state: KernelState, off_message: str) -> Plan:
    """Reboot this machine, after writing a record that makes it the only time.

    The record holds the id of this boot. In any later boot it shows that the reboot has been tried,
    so no machine gets into a reboot loop.
    """
    if state.is_going_down:
        return wait("the reboot that turns it on")
    if state.is_cloud_init_running:
        return wait("cloud-init to end, before the reboot that turns it on")
    if not state.reboot_boot_id:
        return change(WriteFile(paths.KERNEL_REBOOT, f"{state.boot_id}\n", 0o600))
    if state.is_swarm_member:  # the step `restart` does it, under its lock
        return done(f"{off_message} until the reboot that turns it on")
    return change(Reboot(paths.REBOOT_REQUESTED, f"{off_message}, and is on after it"))


def undo(_spec: NodeSpec, state: KernelState) -> Plan:
    """Remove our parameters from the kernel's command line for the next boot.

    The drop-in is emptied first and removed last. After a kill, an empty one shows that update-grub
    still has to be run.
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


def _why_cannot_enable(state: KernelState) -> str:
    """Return why nothing more can be done to turn accounting on; "" where something can."""
    if state.is_container:
        return "a container has its host's kernel"
    if state.reboot_boot_id not in ("", state.boot_id):
        return f"still off after the one reboot for it (recorded in {paths.KERNEL_REBOOT})"
    if _enables_accounting(state.command_line):
        return f"the kernel was started with {ACCOUNTING_PARAMETERS}"
    if state.memory and not _supports_swapaccount(state):
        return f"kernel {state.release} has no switch for it"
    build_options = state.config.splitlines()
    if build_options and "CONFIG_MEMCG=y" not in build_options:
        return f"kernel {state.release} is built without it"
    if state.cgroup != "v2" and "# CONFIG_MEMCG_V1 is not set" in build_options:
        return f"kernel {state.release} has it for cgroup v2 alone"
    if not state.has_grub:
        return f"there is no GRUB here to start the kernel with {ACCOUNTING_PARAMETERS}"
    if not state.grub_unit.exists or state.grub_unit.active == "failed":
        return f"update-grub fails (systemctl status {paths.GRUB_UNIT})"
    if state.grub_unit.is_active and not _is_enabled_in_grub(state):  # it has run in this boot
        return f"update-grub ignores {paths.GRUB_DROP_IN}"
    return ""


def _supports_swapaccount(state: KernelState) -> bool:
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


def _enables_accounting(command_line: str) -> bool:
    """Whether a kernel command line has all ACCOUNTING_PARAMETERS, and none that disables it."""
    parameters = command_line.split()
    if not set(ACCOUNTING_PARAMETERS.split()) <= set(parameters):
        return False
    return not any(DISABLING_PARAMETER.match(parameter) for parameter in parameters)


def _is_enabled_in_grub(state: KernelState) -> bool:
    """Whether the first entry of grub.cfg, which is the one that GRUB boots, enables accounting."""
    first_entry = re.search(r"^\s*linux(16|efi)?\s(.*)", state.grub_config, re.MULTILINE)
    return first_entry is not None and _enables_accounting(first_entry[2])


STEP = Step("kernel", requires=("identity",), observe=observe, diff=diff, undo=undo)
