"""The checks of the kernel: its modules, its cgroups, and the sysctls that forward packets."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.steps import kernel
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.steps import find_step, step_findings
from nodeagent.machine.linux.proc import parse_mount_table
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import restarts, safe

# -- Modules and cgroups

MODULES = ("overlay", "vxlan", "bridge", "br_netfilter", "veth")
MODULE_BLACKLISTING = re.compile(  # modprobe.d(5)
    r"^[ \t]*(?:blacklist[ \t]+(\S+)|install[ \t]+(\S+)[ \t]+(?:/usr)?/bin/(?:false|true)).*$", re.M
)
MAX_MODULE_LIST_BYTES = 4_194_304  # for modules.dep; by default Probes.read returns only 256 KiB
_ACCOUNTING_OFF = ("memory-accounting-off", "swap-accounting-off")


class KernelFacts(TypedDict):
    release: str
    is_container: bool
    is_modular: bool  # a kernel with everything built in has nothing to load
    has_modules: bool  # the module directory of this release exists
    modules: dict[str, str]
    refused: dict[str, list[str]]
    cgroups: int  # hierarchies that are mounted


def _kernel_facts(context: Context) -> KernelFacts:
    release = context.read_text("/proc/sys/kernel/osrelease").strip()
    modules_root = "/lib/modules"
    if not context.exists(modules_root) and context.exists("/usr/lib/modules"):
        modules_root = "/usr/lib/modules"
    modules_directory = f"{modules_root}/{release}"
    module_lines = context.read_text("/proc/modules").splitlines()
    loaded = {line.split()[0] for line in module_lines}
    mounts = parse_mount_table(context.read_text("/proc/mounts"))
    return {
        "release": release,
        "is_container": any(context.exists(marker) for marker in kernel.CONTAINER_MARKERS),
        "is_modular": bool(loaded),
        "has_modules": context.exists(modules_directory),
        "modules": _module_states(context, modules_directory, loaded),
        "refused": _blacklisted_modules(context),
        "cgroups": sum(mount.file_system in ("cgroup", "cgroup2") for mount in mounts),
    }


def _module_states(context: Context, directory: str, loaded: set[str]) -> dict[str, str]:
    """Return for each of MODULES: loaded | built in | there (it can be loaded) | missing."""
    built_in = context.probes.read(f"{directory}/modules.builtin", MAX_MODULE_LIST_BYTES) or ""
    loadable = context.probes.read(f"{directory}/modules.dep", MAX_MODULE_LIST_BYTES) or ""
    states = {}
    for name in MODULES:
        file = re.compile(rf"/{name.replace('_', '[_-]')}\.ko")
        if name in loaded or context.exists(f"/sys/module/{name}"):
            states[name] = "loaded"
        elif file.search(built_in):
            states[name] = "built in"
        elif file.search(loadable):
            states[name] = "there"
        else:
            states[name] = "missing"
    return states


def _blacklisted_modules(context: Context) -> dict[str, list[str]]:
    """Return the blacklisted MODULES, each with the file and the line that blacklists it."""
    configs = (
        *context.probes.glob("/etc/modprobe.d/*.conf"),
        *context.probes.glob("/lib/modprobe.d/*.conf"),
    )
    refused = {}
    for path in configs:
        for refusal in MODULE_BLACKLISTING.finditer(context.read_text(path)):
            written_name = refusal[1] or refusal[2]
            name = written_name.replace("-", "_")
            if name in MODULES:
                line = refusal[0].strip()
                refused[name] = [path, line]
    return refused


KERNEL = FactSource("host.kernel", _kernel_facts)


def _check_kernel_modules(facts: Facts) -> Iterator[Finding]:
    """Find kernel modules that containers and overlay networks need, and that cannot be loaded.

    A module that is not loaded yet is fine, because the Engine loads it. Containers, which have
    their host's modules, and kernels that have everything built in are not checked.
    """
    kernel = facts[KERNEL]
    if kernel["is_container"] or not kernel["is_modular"]:
        return
    release = kernel["release"]
    states = kernel["modules"]
    # Docker works without br_netfilter; overlay networks need the others.
    needed = [name for name in states if name != "br_netfilter"]
    missing = [name for name in needed if states[name] == "missing"]
    not_loaded = [name for name in states if states[name] in ("there", "missing")]
    refused = [name for name in kernel["refused"] if name in not_loaded]
    explains = ("unit.docker", "unit.systemengine", "eng.*", "swarm.*")
    if not kernel["has_modules"]:
        yield Finding(
            cause=f"/lib/modules/{release} is gone: the kernel was upgraded without a reboot",
            evidence=(f"uname -r: {release}", f"not loaded: {', '.join(missing) or 'none'}"),
            fix=(restarts("systemctl reboot"),),
            severity="fail" if missing else "warn",
            explains=explains if missing else (),
        )
    elif refused:
        path, line = kernel["refused"][refused[0]]
        yield failure(
            cause=f"the kernel module {refused[0]} may not be loaded: {path} has `{line}`",
            evidence=(f"/proc/modules: no {refused[0]}",),
            fix=(
                safe(shell_command("sudoedit", path), comment="remove that line"),
                safe(shell_command("modprobe", refused[0])),
            ),
            explains=explains,
        )
    elif missing:
        yield failure(
            cause=f"kernel {release} has no module {missing[0]}, which containers need",
            evidence=(f"/lib/modules/{release}/modules.dep: no {', '.join(missing)}",),
            explains=explains,
        )


def _check_cgroups(facts: Facts) -> Iterator[Finding]:
    """Find missing cgroups, and memory limits that have no effect because accounting is off.

    The step `kernel` turns accounting on where it can, and reports why where it cannot. Two cases
    are only notes: a memory limit works without swap accounting, and a container cannot change its
    host's kernel.
    """
    kernel = facts[KERNEL]
    step = find_step(facts, "kernel")
    if not kernel["cgroups"]:
        yield failure(
            cause="no cgroups are mounted: no container can run",
            evidence=("/proc/mounts: neither cgroup nor cgroup2",),
            fix=(safe("mount -t cgroup2 none /sys/fs/cgroup"),),
            explains=("unit.*", "eng.*", "consul.*", "swarm.*"),
        )
    elif step.get("state") == "done" and step.get("code") in _ACCOUNTING_OFF:
        is_harmless = step["code"] == "swap-accounting-off" or kernel["is_container"]
        yield Finding(
            cause=step["sentence"],
            evidence=("nodeagent plan: kernel",),
            severity="info" if is_harmless else "warn",
        )
    else:
        yield from step_findings(facts, "kernel")


# -- Forwarding sysctls

# proc(5) and Documentation/admin-guide/sysctl
SYSCTLS = {
    "ip_forward": "net/ipv4/ip_forward",
    "bridge_iptables": "net/bridge/bridge-nf-call-iptables",
}


def _kernel_settings(context: Context) -> dict[str, int]:
    """Return the values of the SYSCTLS that this kernel has."""
    numbers = {}
    for name, path in SYSCTLS.items():
        text = context.read_text(f"/proc/sys/{path}").strip()
        if text.isdigit():
            numbers[name] = int(text)
    return numbers


KERNEL_SETTINGS = FactSource("host.settings", _kernel_settings)


def _check_sysctls(facts: Facts) -> Iterator[Finding]:
    """Find forwarding and filtering that somebody turned off."""
    settings = facts[KERNEL_SETTINGS]
    # The Engine turns these on when it starts. While it is down nothing needs them.
    if not facts.is_active(paths.ENGINE_UNIT):
        return
    if settings.get("ip_forward") == 0:
        yield failure(
            cause="net.ipv4.ip_forward is 0: no container reaches anything beyond this machine",
            evidence=("/proc/sys/net/ipv4/ip_forward: 0",),
            fix=(safe("sysctl -w net.ipv4.ip_forward=1"),),
            look=("grep -rs ip_forward /etc/sysctl.*",),
            explains=("eng.*",),
        )
    elif settings.get("bridge_iptables") == 0:
        yield warning(
            cause="net.bridge.bridge-nf-call-iptables is 0: containers of one bridge go unfiltered",
            evidence=("/proc/sys/net/bridge/bridge-nf-call-iptables: 0",),
            fix=(safe("sysctl -w net.bridge.bridge-nf-call-iptables=1"),),
        )


CHECKS = (
    Check(
        "host.kernel.modules", "host", "the kernel's modules can be loaded", _check_kernel_modules
    ),
    Check("host.cgroup", "host", "the kernel accounts for memory", _check_cgroups),
    post_startup_check(
        "host.sysctl", "host", "the kernel forwards containers' packets", _check_sysctls
    ),
)
