"""Builds the shell commands that revert a difference. None loses data, and each can be repeated."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping

from nodeagent.diagnose.baseline.capture_files import TREES
from nodeagent.diagnose.baseline.snapshots import Difference, Item
from nodeagent.machine.docker.stored_containers import LIMITS

Commands = list[str]

#: Some files take effect only after a reload or restart: a pattern for the path, and the command.
_RELOAD_COMMANDS = (
    (r"systemd/system/", "systemctl daemon-reload"),
    (r"resolved\.(conf|service)", "systemctl restart systemd-resolved"),
    (r"^/etc/resolv\.conf$", "systemctl try-restart systemd-resolved"),
    (r"ca-certificates(/|\.conf)", "update-ca-certificates"),
    (r"timesyncd", "systemctl restart systemd-timesyncd"),
    (r"/containerd[./]", "systemctl restart containerd"),
)
_RESOLVER_VERBS = {"DNS Servers": "dns", "DNS Domain": "domain"}


def commands(difference: Difference, since: float) -> Commands:
    """Return the commands that revert a difference; [] if no command can.

    `since` is a time at which the node was in the state to return to, in s since 1970.
    """
    if difference.subject == "file":
        return _revert_file(difference, since)
    revert = _REVERT_BY_SUBJECT.get(difference.subject)
    return revert(difference) if revert else []


def can_revert_file(before: Item | None) -> bool:
    """Whether `nodeagent changes --revert` can restore a file to this state."""
    return before is None or bool(before.detail) or " -> " in before.value


def _shell_quote(text: str) -> str:
    """Quote each word of a program's output, so that a shell does not interpret it."""
    try:
        return shlex.join(shlex.split(text))
    except ValueError:  # a quote is not closed
        return shlex.join(text.split())


def _revert_file(difference: Difference, since: float) -> Commands:
    _, path, before, after = difference
    quoted = shlex.quote(path)
    if before and after and before.value.split()[2:] == after.value.split()[2:]:
        mode, owner, *_ = before.value.split()
        return [f"chown {owner} {quoted} && chmod {mode} {quoted}"]
    is_directory = after is not None and after.value.endswith("directory")
    if is_directory or not path.startswith(TREES) or not can_revert_file(before):
        return []
    reloads = [command for pattern, command in _RELOAD_COMMANDS if re.search(pattern, path)]
    return [" && ".join((f"nodeagent changes --since @{since:.0f} --revert {quoted}", *reloads))]


def _revert_mount(difference: Difference) -> Commands:
    _, mount_point, before, after = difference
    quoted = shlex.quote(mount_point)
    if after is None:
        return [f"mountpoint -q {quoted} || mount {quoted}"]
    source, kind, options = after.value.rsplit(" ", 2)
    if before is None or not before.value.startswith(f"{source} {kind} "):
        if kind == "tmpfs":
            return []  # what is in it would be lost
        return [f"umount --lazy {quoted}"] if before is None else []
    old_options = before.value.rpartition(" ")[2].split(",")
    added_options = [each for each in options.split(",") if each not in old_options]
    opposites = [option[2:] for option in added_options if option in ("noexec", "nodev", "nosuid")]
    # Those three are flags of the mount alone, and overlayfs refuses any other remount.
    remount = "remount,bind" if opposites and len(opposites) == len(added_options) else "remount"
    return [f"mount -o {','.join((remount, *old_options, *opposites))} {quoted}"]


def _revert_link(difference: Difference) -> Commands:
    _, name, before, after = difference
    if before is None or after is None:
        return []
    return [f"ip link set {_shell_quote(name.replace(':', ''))} {before.value}"]


def _revert_with_ip(ip_object: str) -> Callable[[Difference], Commands]:
    """Return the revert function for a subject whose items are named by arguments of ip(8)."""

    def revert(difference: Difference) -> Commands:
        if difference.after is not None:
            return [f"ip {ip_object} del {_shell_quote(difference.name)}"]
        return [f"ip {ip_object} add {_shell_quote(difference.name)}"]

    return revert


def _revert_queue(difference: Difference) -> Commands:
    return [f"tc qdisc del {_shell_quote(difference.name)}"] if difference.before is None else []


def _revert_iptables(difference: Difference) -> Commands:
    _, name, before, after = difference
    command = _shell_quote(name)
    if command.split()[3] == "-P":
        return [f"{command} {'ACCEPT' if after else 'DROP'}"]
    program, is_rule, rule = command.partition(" -A ")
    if not is_rule:
        return []
    if before is None:
        return [f"{program} -D {rule}"]
    chain, _, rest = rule.partition(" ")
    insert = (
        f"{program} -I {chain} {before.detail} {rest} || {command}"  # the chain may be shorter now
    )
    return [f"{program} -C {rule} || {insert}"]


def _revert_nft(difference: Difference) -> Commands:
    _, name, _, after = difference
    chain = shlex.join(name.split()[1:4])
    if name.startswith("rule ") and after is not None:
        return [f"nft delete rule {chain} handle {after.detail}"]
    if name.startswith("rule "):
        return [f"nft {shlex.quote(f'insert {name}')}"]
    if name.startswith("chain ") and after is not None and "policy drop" in after.value:
        return [f"nft add chain {chain} '{{ policy accept; }}'"]
    return []


def _revert_sysctl(difference: Difference) -> Commands:
    _, name, before, _ = difference
    return [f"sysctl -w {shlex.quote(f'{name}={before.value}')}"] if before else []


def _revert_port(difference: Difference) -> Commands:
    _, _, before, after = difference
    if before is not None and after is None and not before.detail.isdecimal():
        return [f"systemctl start {shlex.quote(before.detail)}"]
    if after is None or before is not None:
        return []
    if after.detail.isdecimal():
        return [
            f"grep -qx {shlex.quote(after.value)} /proc/{after.detail}/comm && kill {after.detail}"
        ]
    return [f"systemctl stop {shlex.quote(after.detail)}"]


def _revert_unit(difference: Difference) -> Commands:
    _, name, before, _ = difference
    was_active = before is not None and before.value == "active"
    return [f"systemctl start {shlex.quote(name)}"] if was_active else []


def _revert_resolver(difference: Difference) -> Commands:
    link, _, setting = difference.name.partition(": ")
    old_value = difference.before.value if difference.before else ""
    if link == "Global" or not setting:
        return []  # it is set in a file
    if setting in _RESOLVER_VERBS:
        arguments = [_RESOLVER_VERBS[setting], link, *(old_value.split() or [""])]
        return [f"resolvectl {shlex.join(arguments)}"]
    dnssec = re.search(r"DNSSEC=([\w-]+)", old_value)
    over_tls = "yes" if "+DNSOverTLS" in old_value else "no"
    is_default = "yes" if "+DefaultRoute" in old_value else "no"
    return [
        f"resolvectl dnsovertls {link} {over_tls}",
        f"resolvectl dnssec {link} {dnssec[1] if dnssec else 'no'}",
        f"resolvectl default-route {link} {is_default}",
    ]


def _revert_container(difference: Difference) -> Commands:
    name, _, setting = difference.name.partition(": ")
    _, _, before, after = difference
    if before is None or after is None:
        return []
    if setting == "networks":
        lost = sorted(set(before.value.split()) - set(after.value.split()))
        return [f"docker network connect {network} {name}" for network in lost]
    if setting in LIMITS.values() and (before.value != "0" or setting != "memory"):
        limit = "-1" if before.value == "0" else before.value  # 0 would leave it as it is
        return [f"docker update --{setting}={limit} {name}"]
    return []


def _revert_node(difference: Difference) -> Commands:
    node, _, label = difference.name.partition(": ")
    name = shlex.quote(node)  # a worker chooses its own name
    _, _, before, after = difference
    if label and before is not None:
        return [f"docker node update --label-add {shlex.quote(f'{label}={before.value}')} {name}"]
    if before is not None and after is not None:
        return [f"docker node update --availability {before.value} {name}"]
    return []


_REVERT_BY_SUBJECT: Mapping[str, Callable[[Difference], Commands]] = {
    "mount": _revert_mount,
    "link": _revert_link,
    "address": _revert_with_ip("address"),
    "route": _revert_with_ip("route"),
    "routing rule": _revert_with_ip("rule"),
    "neighbour": _revert_with_ip("neighbour"),
    "queue": _revert_queue,
    "iptables": _revert_iptables,
    "nft": _revert_nft,
    "sysctl": _revert_sysctl,
    "port": _revert_port,
    "unit": _revert_unit,
    "resolver": _revert_resolver,
    "container": _revert_container,
    "node": _revert_node,
}
