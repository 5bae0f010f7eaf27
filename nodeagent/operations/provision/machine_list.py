"""The machines that `nodeagent bootstrap` makes nodes of: their list, and what each of them is."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from typing import get_args

from nodeagent.errors import HostError, UsageError
from nodeagent.machine import json_text
from nodeagent.machine.model import Interface, short_name
from nodeagent.machine.terminal_text import one_line
from nodeagent.spec.address import interface_of
from nodeagent.spec.spec import Role
from nodeagent.steps.node.identity import NODE_NAME

LINE = "NAME ADDRESS [ADDRESS]"
# How a line begins that a spreadsheet has written; the rest has the same separator.
OF_A_SHEET = re.compile(r"\s*\"?[\w-]+\"?\s*([,;])")
TITLES = ("name", "host", "hostname", "machine", "node", "droplet")  # of a table's first column
# [USER@]ADDRESS, or a name for it. ssh would take what begins with a dash for an option.
LOGIN = re.compile(r"(\w[\w.-]*@)?[\w:][\w.:-]*", re.ASCII)
# A name that says "server" and nothing else. In `webserver1` or `db-server` it means another thing.
SERVER_NAME = re.compile(r"server-?[0-9]*", re.IGNORECASE)
# Runs on a machine by `python3 -`. It needs nothing but Python, changes nothing, and prints the
# fields of MachineFacts as JSON.
LOOK = r"""
import json, os, pathlib, platform, re, shutil, subprocess, sys, urllib.request
cards = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"]))
interfaces = [
    [entry.get("label", card["ifname"]), f"{entry['local']}/{entry['prefixlen']}"]
    for card in cards for entry in card.get("addr_info", ())
]
try:
    place = "http://169.254.169.254/metadata/v1/interfaces/private/0/ipv4/address"
    private = urllib.request.urlopen(place, timeout=2).read(64).decode()
except (OSError, ValueError):
    private = ""
def read(path):
    return pathlib.Path(path).read_text(errors="replace") if os.access(path, os.R_OK) else ""
print(json.dumps({
    "hostname": platform.node(),
    "interfaces": interfaces,
    "private_address": private,
    "lacks_packages": os.path.exists("/opt/nodeagent/packages-pending"),
    "processor": platform.machine(),
    "python": list(sys.version_info[:2]),
    "linux": re.findall("[0-9]+", platform.release())[:2],
    "can_have_nft": os.path.exists("/usr/sbin/nft") or bool(shutil.which("apt-get")),
    "baked": read("/var/lib/nodeagent/baked.yaml"),
    "spec": read("/etc/nodeagent/node.yaml"),
}))
"""


@dataclass(frozen=True)
class Target:
    """A machine that is to be a node."""

    name: str
    ssh: str  # where to log in: ADDRESS or USER@ADDRESS
    address: str  # in the cluster's network
    role: Role
    is_role_unclear: bool = False  # its name may or may not mean a server of the cluster

    @property
    def login_address(self) -> str:
        return self.ssh.rpartition("@")[2]

    @property
    def has_third_word(self) -> bool:
        """Whether its address in the cluster's network is another one than that of its login."""
        return self.address != self.login_address


@dataclass(frozen=True)
class MachineFacts:
    """What has to be known of a machine before anything is changed there."""

    interfaces: tuple[Interface, ...]
    private_address: str  # by the provider's metadata service; "": it names none of this machine's
    processor: str  # as `uname -m` has it
    python: tuple[int, int]
    linux: tuple[int, int]
    can_have_nft: bool  # it has the program, or apt
    hostname: str  # as nodes are named, whatever the list calls it; it may be no name for one
    baked: str  # the text of paths.BAKED; "": it is not from a baked image
    spec: str = field(repr=False)  # the text of paths.SPEC; "": it is no node
    lacks_packages: bool = False  # nodeagent is installed, and apt had not ended well

    @property
    def addresses(self) -> list[str]:
        """Its IPv4 addresses, but for those of the loopback network."""
        addresses = [interface.address.partition("/")[0] for interface in self.interfaces]
        return [address for address in addresses if not address.startswith("127.")]

    @property
    def cluster(self) -> str:
        """Whose node it is already; "" for none."""
        return self._word_in_spec("cluster")

    @property
    def role(self) -> Role | None:
        """What it is already; None where it is no node."""
        word = self._word_in_spec("role")
        return next((role for role in get_args(Role) if role == word), None)

    def _word_in_spec(self, key: str) -> str:
        """Read without a parser: the spec may be broken, or of a newer release."""
        found = re.search(rf"^{key}: *['\"]?([A-Za-z0-9_-]{{1,64}})", self.spec, re.MULTILINE)
        return found[1] if found else ""


FactsByName = Mapping[str, MachineFacts]  # by the names of the targets


def parse(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read the machines of a cluster, as `parse_lines` does, and count its servers.

    Where a name is unclear, that has to wait: the machine may be a node, and know its role.
    """
    targets = parse_lines(text, servers)
    if not any(target.is_role_unclear for target in targets):
        check_roles(targets)
    return targets


def check_roles(targets: Sequence[Target]) -> None:
    """Raise UsageError unless it is certain which machines get the cluster's key."""
    unclear = [target.name for target in targets if target.is_role_unclear]
    if unclear:
        raise UsageError(
            f"it is not clear whether {', '.join(unclear)} should manage the cluster and get its "
            "key: name all machines that should with --servers NAME,NAME,…"
        )
    count = sum(target.role == "server" for target in targets)
    if not 1 <= count <= 9:
        raise UsageError(
            f"{count} of these machines would be servers, and a cluster has 1 to 9, best 3: name "
            "them with --servers, or call them server1, server2 and so on"
        )


def parse_lines(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read a list of machines; raises UsageError, with what is wrong in it.

    Each line has a name, the address to log in and, if that is another one, the address in the
    cluster's network; a title above them is left out. Servers are those named, or else those called
    `server` with a number. Like host names, these names are the same in upper and lower case.
    """
    servers = [name.lower() for name in servers]
    targets: dict[str, Target] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = _words(line.partition("#")[0])
        if not words or (not targets and _is_title(words)):
            continue
        fault = _fault(words)
        if fault:
            raise UsageError(f"line {number} of the list: {fault}")
        target = _target(words, servers)
        if target.name.lower() in targets:
            raise UsageError(f"two machines are called {target.name}: delete one, or rename it")
        targets[target.name.lower()] = target
    unknown = [name for name in servers if name not in targets]
    if unknown:
        raise UsageError(f"the list has no {', '.join(unknown)}: correct --servers, or the list")
    if not targets:
        raise UsageError(f"the list of machines is empty; each line has {LINE}")
    return tuple(targets.values())


def _words(line: str) -> list[str]:
    sheet = OF_A_SHEET.match(line)
    words = line.split(sheet[1]) if sheet else line.split()
    stripped = [word.strip(' \t"') for word in words]
    return [word for word in stripped if word]


def _is_title(words: Sequence[str]) -> bool:
    """Whether a line says what stands in the columns below it, and has no address."""
    return words[0].lower() in TITLES and not any(re.search("[.:]", word) for word in words)


def _fault(words: Sequence[str]) -> str:
    """Return what is wrong with a line; "" for nothing."""
    name, *addresses = words
    if not re.fullmatch(NODE_NAME, name.lower()):
        return f"{name!r} is not a host name; each line has {LINE}"
    if not 1 <= len(addresses) <= 2:
        return (
            f"{name} has {len(addresses)} addresses; each line has {LINE}. A machine created a "
            "moment ago may have none yet: ask for the list again"
        )
    for address in addresses:
        if not re.fullmatch(LOGIN, address):
            return f"{address!r} is not an address of {name}; each line has {LINE}"
    return ""


def _target(words: Sequence[str], servers: Sequence[str]) -> Target:
    """Read one line. A lone address is the one to log in and that in the cluster's network."""
    name, *addresses = words
    is_server = name.lower() in servers if servers else bool(SERVER_NAME.fullmatch(name))
    return Target(
        name,
        ssh=addresses[0],
        address=addresses[-1].rpartition("@")[2],
        role="server" if is_server else "worker",
        is_role_unclear=not servers and not is_server and "server" in name.lower(),
    )


def read_answer(name: str, output: str) -> MachineFacts:
    """Return what `LOOK` has printed on a machine; raises HostError where it is something else."""
    try:
        answer = json_text.parse(output)
        interfaces = tuple(
            Interface(one_line(_text(card)[:15]), str(IPv4Interface(_text(address))))
            for card, address in answer["interfaces"]
        )
        private_address = _text(answer["private_address"])
        return MachineFacts(
            interfaces=interfaces,
            private_address=private_address if interface_of(private_address, interfaces) else "",
            processor=_word(answer["processor"]),
            python=_version(answer["python"]),
            linux=_version(answer["linux"]),
            can_have_nft=answer["can_have_nft"] is True,
            hostname=short_name(one_line(_text(answer["hostname"])[:64])),
            baked=_text(answer["baked"]),
            spec=_text(answer["spec"]),
            lacks_packages=answer.get("lacks_packages") is True,
        )
    except (ValueError, TypeError, KeyError) as error:
        raise HostError("look at", name, f"unclear answer: {output[:200]}") from error


def _version(numbers: Sequence[str | int]) -> tuple[int, int]:
    major, minor = numbers
    return int(major), int(minor)


def _text(value: object) -> str:
    """Return a text as it is; raises TypeError for anything else."""
    if not isinstance(value, str):
        raise TypeError("not a text")
    return value


def _word(text: str) -> str:
    """Return a name as it is; raises ValueError for anything longer or stranger."""
    if not re.fullmatch(r"[\w./-]{0,64}", text, re.ASCII):
        raise ValueError("not a word")
    return text
