"""Parses the list of machines for `nodeagent bootstrap`, and the facts that each one reports."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from typing import get_args

from nodeagent.errors import HostError, UsageError
from nodeagent.machine import json_text
from nodeagent.machine.model import Interface, short_hostname
from nodeagent.machine.sanitize_output import one_line
from nodeagent.spec.address import interface_with_address
from nodeagent.spec.spec import Role
from nodeagent.steps.node.identity import NODE_NAME_PATTERN

LINE_FORMAT = "NAME ADDRESS [ADDRESS]"
# Matches the start of a line exported from a spreadsheet, and captures its separator.
SPREADSHEET_LINE = re.compile(r"\s*\"?[\w-]+\"?\s*([,;])")
# Headings of a table's first column.
HEADER_NAMES = ("name", "host", "hostname", "machine", "node", "droplet")
# [USER@]ADDRESS, or a name for it. ssh would take what begins with a dash for an option.
LOGIN = re.compile(r"(\w[\w.-]*@)?[\w:][\w.:-]*", re.ASCII)
# A name that says "server" and nothing else. In `webserver1` or `db-server` the word means
# something else.
SERVER_NAME = re.compile(r"server-?[0-9]*", re.IGNORECASE)
# Runs on a machine by `python3 -`. It needs nothing but Python, changes nothing, and prints the
# fields of MachineFacts as JSON.
INSPECT_SCRIPT = r"""
import json, os, pathlib, platform, re, shutil, subprocess, sys, urllib.request
cards = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"]))
interfaces = [
    [entry.get("label", card["ifname"]), f"{entry['local']}/{entry['prefixlen']}"]
    for card in cards for entry in card.get("addr_info", ())
]
try:
    url = "http://169.254.169.254/metadata/v1/interfaces/private/0/ipv4/address"
    private = urllib.request.urlopen(url, timeout=2).read(64).decode()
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
    def has_separate_address(self) -> bool:
        """Whether the list gives it a cluster address that differs from its login address."""
        return self.address != self.login_address


@dataclass(frozen=True)
class MachineFacts:
    """What has to be known of a machine before anything is changed there."""

    interfaces: tuple[Interface, ...]
    private_address: str  # from the provider's metadata; "" unless the machine has that address
    processor: str  # as `uname -m` has it
    python: tuple[int, int]
    linux: tuple[int, int]
    can_have_nft: bool  # it has nft, or apt to install it
    hostname: str  # in the form that names a node, regardless of the list; may be invalid
    baked: str  # the text of paths.BAKED; "": it is not from a baked image
    spec: str = field(repr=False)  # the text of paths.SPEC; "": it is no node
    lacks_packages: bool = False  # nodeagent is installed, but apt did not finish successfully

    @property
    def addresses(self) -> list[str]:
        """Its IPv4 addresses, except those in the loopback network."""
        addresses = [interface.address.partition("/")[0] for interface in self.interfaces]
        return [address for address in addresses if not address.startswith("127.")]

    @property
    def cluster(self) -> str:
        """The cluster that it is already a node of; "" if none."""
        return self._top_level_value("cluster")

    @property
    def role(self) -> Role | None:
        """Its present role; None if it is not a node."""
        word = self._top_level_value("role")
        return next((role for role in get_args(Role) if role == word), None)

    def _top_level_value(self, key: str) -> str:
        """Return a value without parsing the spec, which may be broken or of a newer release."""
        found = re.search(rf"^{key}: *['\"]?([A-Za-z0-9_-]{{1,64}})", self.spec, re.MULTILINE)
        return found[1] if found else ""


FactsByName = Mapping[str, MachineFacts]  # by the names of the targets


def parse(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read the machines of a cluster, as `parse_lines` does, and count its servers.

    If a name leaves a role unclear, the count is deferred: the machine may already be a node with a
    role.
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
    cluster's network; a header line is skipped. Servers are those named, or else those called
    `server` with a number. Like host names, these names are the same in upper and lower case.
    """
    servers = [name.lower() for name in servers]
    targets: dict[str, Target] = {}
    for number, line in enumerate(text.splitlines(), 1):
        fields = _split_fields(line.partition("#")[0])
        if not fields or (not targets and _is_header(fields)):
            continue
        problem = _line_problem(fields)
        if problem:
            raise UsageError(f"line {number} of the list: {problem}")
        target = _parse_target(fields, servers)
        if target.name.lower() in targets:
            raise UsageError(f"two machines are called {target.name}: delete one, or rename it")
        targets[target.name.lower()] = target
    unknown = [name for name in servers if name not in targets]
    if unknown:
        raise UsageError(f"the list has no {', '.join(unknown)}: correct --servers, or the list")
    if not targets:
        raise UsageError(f"the list of machines is empty; each line has {LINE_FORMAT}")
    return tuple(targets.values())


def _split_fields(line: str) -> list[str]:
    sheet = SPREADSHEET_LINE.match(line)
    fields = line.split(sheet[1]) if sheet else line.split()
    stripped = [word.strip(' \t"') for word in fields]
    return [word for word in stripped if word]


def _is_header(fields: Sequence[str]) -> bool:
    """Whether a line has column headings, and no address."""
    return fields[0].lower() in HEADER_NAMES and not any(re.search("[.:]", word) for word in fields)


def _line_problem(fields: Sequence[str]) -> str:
    """Return what is wrong with a line; "" for nothing."""
    name, *addresses = fields
    if not re.fullmatch(NODE_NAME_PATTERN, name.lower()):
        return f"{name!r} is not a host name; each line has {LINE_FORMAT}"
    if not 1 <= len(addresses) <= 2:
        return (
            f"{name} has {len(addresses)} addresses; each line has {LINE_FORMAT}. A machine "
            "created a moment ago may have none yet: ask for the list again"
        )
    for address in addresses:
        if not re.fullmatch(LOGIN, address):
            return f"{address!r} is not an address of {name}; each line has {LINE_FORMAT}"
    return ""


def _parse_target(fields: Sequence[str], servers: Sequence[str]) -> Target:
    """Parse one line. A single address is both the login address and the cluster address."""
    name, *addresses = fields
    is_server = name.lower() in servers if servers else bool(SERVER_NAME.fullmatch(name))
    return Target(
        name,
        ssh=addresses[0],
        address=addresses[-1].rpartition("@")[2],
        role="server" if is_server else "worker",
        is_role_unclear=not servers and not is_server and "server" in name.lower(),
    )


def parse_facts(name: str, output: str) -> MachineFacts:
    """Parse the output of `INSPECT_SCRIPT`; raises HostError if it is anything else."""
    try:
        answer = json_text.parse(output)
        interfaces = tuple(
            Interface(
                one_line(_expect_string(interface_name)[:15]),
                str(IPv4Interface(_expect_string(address))),
            )
            for interface_name, address in answer["interfaces"]
        )
        private_address = _expect_string(answer["private_address"])
        return MachineFacts(
            interfaces=interfaces,
            private_address=private_address
            if interface_with_address(private_address, interfaces)
            else "",
            processor=_expect_name(answer["processor"]),
            python=_major_and_minor(answer["python"]),
            linux=_major_and_minor(answer["linux"]),
            can_have_nft=answer["can_have_nft"] is True,
            hostname=short_hostname(one_line(_expect_string(answer["hostname"])[:64])),
            baked=_expect_string(answer["baked"]),
            spec=_expect_string(answer["spec"]),
            lacks_packages=answer.get("lacks_packages") is True,
        )
    except (ValueError, TypeError, KeyError) as error:
        raise HostError("inspect", name, f"unclear answer: {output[:200]}") from error


def _major_and_minor(numbers: Sequence[str | int]) -> tuple[int, int]:
    major, minor = numbers
    return int(major), int(minor)


def _expect_string(value: object) -> str:
    """Return a string unchanged; raises TypeError for anything else."""
    if not isinstance(value, str):
        raise TypeError("not a text")
    return value


def _expect_name(text: str) -> str:
    """Return a short, simple name unchanged; raises ValueError for anything else."""
    if not re.fullmatch(r"[\w./-]{0,64}", text, re.ASCII):
        raise ValueError("not a word")
    return text
