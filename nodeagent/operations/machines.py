"""The machines that `nodeagent bootstrap` makes nodes of: their list, and what each of them is."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from nodeagent.errors import HostError, UsageError
from nodeagent.machine import json_text
from nodeagent.machine.model import short_name
from nodeagent.machine.terminal_text import one_line
from nodeagent.spec.spec import Role
from nodeagent.steps.identity import NODE_NAME

LINE = "NAME ADDRESS [ADDRESS]"
# How a line begins that a spreadsheet has written; the rest has the same separator.
OF_A_SHEET = re.compile(r"\s*\"?[\w-]+\"?\s*([,;])")
TITLES = ("name", "host", "hostname", "machine", "node", "droplet")  # of a table's first column
# [USER@]ADDRESS, or a name for it. ssh would take what begins with a dash for an option.
LOGIN = re.compile(r"(\w[\w.-]*@)?[\w:][\w.:-]*", re.ASCII)
# Runs on a new machine by `python3 - ADDRESS`, with the machine's address in the cluster's network.
# It needs nothing but Python, changes nothing, and prints the fields of MachineFacts as JSON.
LOOK = r"""
import ipaddress, json, os, pathlib, platform, re, subprocess, sys, urllib.request
own = sys.argv[1]
cards = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"]))
entries = [entry for card in cards for entry in card.get("addr_info", ())]
network = [
    str(ipaddress.ip_interface(f"{own}/{entry['prefixlen']}").network)
    for entry in entries if entry["local"] == own
]
try:
    place = "http://169.254.169.254/metadata/v1/interfaces/private/0/ipv4/address"
    private = urllib.request.urlopen(place, timeout=2).read().decode()
except (OSError, ValueError):
    private = ""
spec = pathlib.Path("/etc/nodeagent/node.yaml")
cluster = re.search(r"^cluster: *['\"]?([\w-]+)", spec.read_text() if spec.exists() else "", re.M)
baked = pathlib.Path("/var/lib/nodeagent/baked.yaml")
print(json.dumps({
    "hostname": platform.node(),
    "baked": baked.read_text(errors="replace") if os.access(baked, os.R_OK) else "",
    "network": network[0] if network else "",
    "is_told": private == own,
    "cluster": cluster[1] if cluster else "",
    "lacks_packages": os.path.exists("/opt/nodeagent/packages-pending"),
    "processor": platform.machine(),
    "python": list(sys.version_info[:2]),
}))
"""


@dataclass(frozen=True)
class Target:
    """A machine that is to be a node."""

    name: str
    ssh: str  # where to log in: ADDRESS or USER@ADDRESS
    address: str  # in the cluster's network
    role: Role


@dataclass(frozen=True)
class MachineFacts:
    """What has to be known of a machine before anything is changed there."""

    network: str  # that its cluster address is in; "": it has no such address
    is_told: bool  # the provider's metadata service names that address as the private one
    cluster: str  # whose node it is already; "": none
    processor: str  # as `uname -m` has it
    python: tuple[int, int]
    hostname: str  # as nodes are named, whatever the list calls it; it may be no name for one
    baked: str  # the text of paths.BAKED; "": it is not from a baked image
    lacks_packages: bool = False  # nodeagent is installed, and apt had not ended well


def parse(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read the machines of a new cluster, as `parse_lines` does, and count its servers."""
    targets = parse_lines(text, servers)
    count = sum(target.role == "server" for target in targets)
    if not 1 <= count <= 9:
        raise UsageError(
            f"{count} of these machines would be servers, and a cluster has 1 to 9, best 3: name "
            "them with --servers, or have `server` in their names"
        )
    return targets


def parse_lines(text: str, servers: Sequence[str] = ()) -> tuple[Target, ...]:
    """Read a list of machines; raises UsageError, with what is wrong in it.

    Each line has a name, the address to log in and, if that is another one, the address in the
    cluster's network; a title above them is left out. Servers are those named, or else those with
    `server` in their names.
    """
    targets: dict[str, Target] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = _words(line.partition("#")[0])
        if not words or (not targets and _is_title(words)):
            continue
        fault = _fault(words)
        if fault:
            raise UsageError(f"line {number} of the list: {fault}")
        target = _target(words, servers)
        if target.name in targets:
            raise UsageError(f"two machines are called {target.name}: delete one, or rename it")
        targets[target.name] = target
    unknown = [name for name in servers if name not in targets]
    if unknown:
        raise UsageError(f"the list has no {', '.join(unknown)}")
    if not targets:
        raise UsageError("the list of machines is empty")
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
    is_server = name in servers if servers else "server" in name
    return Target(
        name,
        ssh=addresses[0],
        address=addresses[-1].rpartition("@")[2],
        role="server" if is_server else "worker",
    )


def read_answer(name: str, output: str) -> MachineFacts:
    """Return what `LOOK` has printed on a machine; raises HostError where it is something else."""
    try:
        answer = json_text.parse(output)
        major, minor = answer["python"]
        return MachineFacts(
            network=_word(answer["network"]),
            is_told=answer["is_told"] is True,
            cluster=_word(answer["cluster"]),
            processor=_word(answer["processor"]),
            python=(int(major), int(minor)),
            hostname=short_name(one_line(_text(answer["hostname"])[:64])),
            baked=_text(answer["baked"]),
            lacks_packages=answer.get("lacks_packages") is True,
        )
    except (ValueError, TypeError, KeyError) as error:
        raise HostError("look at", name, f"unclear answer: {output[:200]}") from error


def _text(value: object) -> str:
    """Return a text as it is; raises TypeError for anything else."""
    if not isinstance(value, str):
        raise TypeError("not a text")
    return value


def _word(text: str) -> str:
    """Return a name or a network as it is; raises ValueError for anything longer or stranger."""
    if not re.fullmatch(r"[\w./-]{0,64}", text, re.ASCII):
        raise ValueError("not a word")
    return text
