"""The commands that take a difference back. None loses anything, and each can be typed twice."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping

from nodeagent.diagnose.baseline.capture_files import TREES
from nodeagent.diagnose.baseline.snapshots import Difference, Item
from nodeagent.machine.stored_containers import LIMITS

Commands = list[str]

#: Who reads a file only when it starts, by what the path has in it.
_READERS = (
    (r"systemd/system/", "systemctl daemon-reload"),
    (r"resolved\.(conf|service)", "systemctl restart systemd-resolved"),
    (r"^/etc/resolv\.conf$", "systemctl try-restart systemd-resolved"),
    (r"ca-certificates(/|\.conf)", "update-ca-certificates"),
    (r"timesyncd", "systemctl restart systemd-timesyncd"),
    (r"/containerd[./]", "systemctl restart containerd"),
)
_RESOLVER_VERBS = {"DNS Servers": "dns", "DNS Domain": "domain"}


def commands(difference: Difference, since: float) -> Commands:
    """Return them; none where no command can. At `since` the node was as it is to be again."""
    if difference.subject == "file":
        return _file(difference, since)
    take_back = _BY_SUBJECT.get(difference.subject)
    return take_back(difference) if take_back else []


def can_put_back(before: Item | None) -> bool:
    """Whether `nodeagent changes --take-back` can make a file like this again."""
    return before is None or bool(before.more) or " -> " in before.value


def _quoted(words: str) -> str:
    """Return words that a program has printed, so that a shell makes nothing more of them."""
    try:
        return shlex.join(shlex.split(words))
    except ValueError:  # a quote is not closed
        return shlex.join(words.split())


def _file(difference: Difference, since: float) -> Commands:
    _, path, before, after = difference
    quoted = shlex.quote(path)
    if before and after and before.value.split()[2:] == after.value.split()[2:]:
        mode, owner, *_ = before.value.split()
        return [f"chown {owner} {quoted} && chmod {mode} {quoted}"]
    is_directory = after is not None and after.value.endswith("directory")
    if is_directory or not path.startswith(TREES) or not can_put_back(before):
        return []
    readers = [command for words, command in _READERS if re.search(words, path)]
    return [" && ".join((f"nodeagent changes --since @{since:.0f} --take-back {quoted}", *readers))]


def _mount(difference: Difference) -> Commands:
    _, place, before, after = difference
    quoted = shlex.quote(place)
    if after is None:
        return [f"mountpoint -q {quoted} || mount {quoted}"]
    source, kind, options = after.value.rsplit(" ", 2)
    if before is None or not before.value.startswith(f"{source} {kind} "):
        if kind == "tmpfs":
            return []  # what is in it would be lost
        return [f"umount --lazy {quoted}"] if before is None else []
    old_options = before.value.rpartition(" ")[2].split(",")
    new_bans = [each for each in options.split(",") if each not in old_options]
    lifted = [ban[2:] for ban in new_bans if ban in ("noexec", "nodev", "nosuid")]
    # Those three are flags of the mount alone, and overlayfs refuses any other remount.
    remount = "remount,bind" if lifted and len(lifted) == len(new_bans) else "remount"
    return [f"mount -o {','.join((remount, *old_options, *lifted))} {quoted}"]


def _link(difference: Difference) -> Commands:
    _, name, before, after = difference
    if before is None or after is None:
        return []
    return [f"ip link set {_quoted(name.replace(':', ''))} {before.value}"]


def _by_ip(word: str) -> Callable[[Difference], Commands]:
    """Return what takes back a difference of those whose name is what ip(8) takes."""

    def take_back(difference: Difference) -> Commands:
        if difference.after is not None:
            return [f"ip {word} del {_quoted(difference.name)}"]
        return [f"ip {word} add {_quoted(difference.name)}"]

    return take_back


def _queue(difference: Difference) -> Commands:
    return [f"tc qdisc del {_quoted(difference.name)}"] if difference.before is None else []


def _iptables(difference: Difference) -> Commands:
    _, name, before, after = difference
    command = _quoted(name)
    if command.split()[3] == "-P":
        return [f"{command} {'ACCEPT' if after else 'DROP'}"]
    program, is_rule, rule = command.partition(" -A ")
    if not is_rule:
        return []
    if before is None:
        return [f"{program} -D {rule}"]
    chain, _, rest = rule.partition(" ")
    put_back = f"{program} -I {chain} {before.more} {rest} || {command}"  # its place may be gone
    return [f"{program} -C {rule} || {put_back}"]


def _nft(difference: Difference) -> Commands:
    _, name, _, after = difference
    chain = shlex.join(name.split()[1:4])
    if name.startswith("rule ") and after is not None:
        return [f"nft delete rule {chain} handle {after.more}"]
    if name.startswith("rule "):
        return [f"nft {shlex.quote(f'insert {name}')}"]
    if name.startswith("chain ") and after is not None and "policy drop" in after.value:
        return [f"nft add chain {chain} '{{ policy accept; }}'"]
    return []


def _sysctl(difference: Difference) -> Commands:
    _, name, before, _ = difference
    return [f"sysctl -w {shlex.quote(f'{name}={before.value}')}"] if before else []


def _port(difference: Difference) -> Commands:
    _, _, before, after = difference
    if before is not None and after is None and not before.more.isdecimal():
        return [f"systemctl start {shlex.quote(before.more)}"]
    if after is None or before is not None:
        return []
    if after.more.isdecimal():
        return [f"grep -qx {shlex.quote(after.value)} /proc/{after.more}/comm && kill {after.more}"]
    return [f"systemctl stop {shlex.quote(after.more)}"]


def _unit(difference: Difference) -> Commands:
    _, name, before, _ = difference
    was_active = before is not None and before.value == "active"
    return [f"systemctl start {shlex.quote(name)}"] if was_active else []


def _resolver(difference: Difference) -> Commands:
    link, _, setting = difference.name.partition(": ")
    old_value = difference.before.value if difference.before else ""
    if link == "Global" or not setting:
        return []  # a file says it
    if setting in _RESOLVER_VERBS:
        words = [_RESOLVER_VERBS[setting], link, *(old_value.split() or [""])]
        return [f"resolvectl {shlex.join(words)}"]
    dnssec = re.search(r"DNSSEC=([\w-]+)", old_value)
    over_tls = "yes" if "+DNSOverTLS" in old_value else "no"
    is_default = "yes" if "+DefaultRoute" in old_value else "no"
    return [
        f"resolvectl dnsovertls {link} {over_tls}",
        f"resolvectl dnssec {link} {dnssec[1] if dnssec else 'no'}",
        f"resolvectl default-route {link} {is_default}",
    ]


def _container(difference: Difference) -> Commands:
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


def _node(difference: Difference) -> Commands:
    node, _, label = difference.name.partition(": ")
    name = shlex.quote(node)  # a worker says what it is called
    _, _, before, after = difference
    if label and before is not None:
        return [f"docker node update --label-add {shlex.quote(f'{label}={before.value}')} {name}"]
    if before is not None and after is not None:
        return [f"docker node update --availability {before.value} {name}"]
    return []


_BY_SUBJECT: Mapping[str, Callable[[Difference], Commands]] = {
    "mount": _mount,
    "link": _link,
    "address": _by_ip("address"),
    "route": _by_ip("route"),
    "routing rule": _by_ip("rule"),
    "neighbour": _by_ip("neighbour"),
    "queue": _queue,
    "iptables": _iptables,
    "nft": _nft,
    "sysctl": _sysctl,
    "port": _port,
    "unit": _unit,
    "resolver": _resolver,
    "container": _container,
    "node": _node,
}
