"""The statuses with which systemd exits when it cannot set up a process, and the settings for each.

They are those of "Process exit codes" in systemd.exec(5).
"""

from __future__ import annotations

from typing import NamedTuple


class SetupStep(NamedTuple):
    name: str  # as in `Failed at step USER` and in `status=217/USER`
    action: str  # completes "systemd cannot …"
    settings: str = ""  # names, or patterns of names, with spaces between them


_NAMESPACE_SETTINGS = (
    "*Paths *Directories TemporaryFileSystem Protect* Private* ProcSubset Mount* RootDirectory "
    "RootImage Extension* IPCNamespacePath WorkingDirectory"
)
STEP_BY_STATUS = {
    200: SetupStep("CHDIR", "enter its working directory", "WorkingDirectory"),
    201: SetupStep("NICE", "set its nice level", "Nice"),
    202: SetupStep("FDS", "pass it its file descriptors", "OpenFile Sockets"),
    203: SetupStep("EXEC", "execute its program", "ExecStart"),
    204: SetupStep("MEMORY", "get memory for it", "MemoryMax LimitAS LimitDATA"),
    205: SetupStep("LIMITS", "set its resource limits", "Limit* CoredumpFilter"),
    206: SetupStep("OOM_ADJUST", "adjust its OOM score", "OOMScoreAdjust"),
    207: SetupStep("SIGNAL_MASK", "set its signal mask"),
    208: SetupStep("STDIN", "open its standard input", "StandardInput TTYPath"),
    209: SetupStep("STDOUT", "open its standard output", "StandardOutput"),
    210: SetupStep("CHROOT", "change its root directory", "RootDirectory RootImage"),
    211: SetupStep("IOPRIO", "set its I/O priority", "IOScheduling*"),
    212: SetupStep("TIMERSLACK", "set its timer slack", "TimerSlackNSec"),
    213: SetupStep("SECUREBITS", "set its secure bits", "SecureBits"),
    214: SetupStep("SETSCHEDULER", "set its CPU scheduling", "CPUScheduling*"),
    215: SetupStep("CPUAFFINITY", "set its CPU affinity", "CPUAffinity"),
    216: SetupStep("GROUP", "find or set its group", "Group SupplementaryGroups SocketGroup"),
    217: SetupStep("USER", "find or set its user", "User DynamicUser PrivateUsers SocketUser"),
    218: SetupStep("CAPABILITIES", "set its capabilities", "*Capabilit*"),
    219: SetupStep("CGROUP", "set up its control group", "Slice Delegate*"),
    220: SetupStep("SETSID", "create a session for it"),
    221: SetupStep("CONFIRM", "get the confirmation that systemd.confirm_spawn asks for"),
    222: SetupStep("STDERR", "open its standard error", "StandardError"),
    224: SetupStep("PAM", "open its PAM session", "PAMName"),
    225: SetupStep("NETWORK", "set up its network namespace", "PrivateNetwork NetworkNamespace*"),
    226: SetupStep("NAMESPACE", "set up its namespaces", _NAMESPACE_SETTINGS),
    227: SetupStep("NO_NEW_PRIVILEGES", "deny it new privileges", "NoNewPrivileges"),
    228: SetupStep("SECCOMP", "filter its system calls", "SystemCall* Restrict* LockPersonality"),
    229: SetupStep("SELINUX_CONTEXT", "set its SELinux context", "SELinuxContext"),
    230: SetupStep("PERSONALITY", "set its execution domain", "Personality"),
    231: SetupStep("APPARMOR", "set its AppArmor profile", "AppArmorProfile"),
    232: SetupStep("ADDRESS_FAMILIES", "restrict its address families", "RestrictAddressFamilies"),
    233: SetupStep("RUNTIME_DIRECTORY", "set up its runtime directory", "RuntimeDirectory"),
    235: SetupStep("CHOWN", "set its socket's owner", "SocketUser SocketGroup"),
    236: SetupStep("SMACK_PROCESS_LABEL", "set its SMACK label", "SmackProcessLabel"),
    237: SetupStep("KEYRING", "set up its kernel keyring", "KeyringMode"),
    238: SetupStep("STATE_DIRECTORY", "set up its state directory", "StateDirectory"),
    239: SetupStep("CACHE_DIRECTORY", "set up its cache directory", "CacheDirectory"),
    240: SetupStep("LOGS_DIRECTORY", "set up its logs directory", "LogsDirectory"),
    241: SetupStep(
        "CONFIGURATION_DIRECTORY", "set up its configuration directory", "ConfigurationDirectory"
    ),
    242: SetupStep("NUMA_POLICY", "set its NUMA policy", "NUMAPolicy NUMAMask"),
    243: SetupStep("CREDENTIALS", "set up its credentials", "*Credential*"),
    245: SetupStep("BPF", "restrict its file systems", "RestrictFileSystems"),
}
