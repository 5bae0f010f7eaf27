"""Rewrites the short syntax of ports, mounts, devices and hosts as their long syntax.

https://docs.docker.com/reference/compose-file/services/
"""

from __future__ import annotations

import ipaddress
import re
from typing import Any

from nodeagent.laptop.deploy.read import values
from nodeagent.laptop.deploy.read.nodes import Node
from nodeagent.laptop.deploy.read.values import FormError

#: Of one service. Every node adds firewall rules for each published port, one by one.
MAX_PORTS = 1024
MANY_PORTS_HINT = "publish fewer ports, or replace ports with `network_mode: host`"

_RANGE = r"[0-9]{1,9}(?:-[0-9]{1,9})?"
_PORT = re.compile(
    rf"(?:(?:(?P<address>.*):)?(?P<published>{_RANGE})?:)?(?P<target>{_RANGE})"
    r"(?:/(?P<protocol>tcp|udp|sctp)?)?",
    re.IGNORECASE,
)
_MAX_PORT = 65535
_VALUES_IN_PORT = 5
_MOUNT_PART = r"((?:[A-Za-z]:)?[^:]+)"  # one letter and a colon are a Windows drive
_MOUNT = re.compile(rf"{_MOUNT_PART}(?::{_MOUNT_PART}(?::([^:]+))?)?")
_PROPAGATIONS = ("private", "rprivate", "shared", "rshared", "slave", "rslave")


def ports(node: Node) -> list[Node]:
    """Return a port for each number in the container's range."""
    error = FormError("a port from 0 to 65535, or two ranges of equal length", '"8080:80"')
    found = _PORT.fullmatch(str(node.value) if type(node.value) is int else node.text)
    if found is None:
        raise error
    targets, published = _port_range(found["target"]), _port_range(found["published"])
    if not targets or (found["published"] and not published):
        raise error
    if len(targets) > MAX_PORTS:
        return [node.refused(f"a range has more than {MAX_PORTS} ports", MANY_PORTS_HINT)]
    numbers: list[str | None] = [str(each) for each in published] or [None] * len(targets)
    if len(targets) == 1 and len(published) > 1:
        numbers = [f"{published[0]}-{published[-1]}"]
    if len(numbers) != len(targets):
        raise error
    for _ in range(len(targets) * _VALUES_IN_PORT):
        node.scope.counter.add()
    shared = {
        "host_ip": _address(found["address"]),
        "protocol": (found["protocol"] or "tcp").lower(),
    }
    pairs = sorted(zip(targets, numbers, strict=True), key=lambda pair: str(pair[0]))  # as Compose
    return [
        node.with_tree({"mode": "ingress", "target": target, "published": number, **shared})
        for target, number in pairs
    ]


def _port_range(text: str | None) -> range:
    """Return the numbers of a range; it is empty if the text is missing or invalid."""
    if not text:
        return range(0)
    first, _, last = text.partition("-")
    end = int(last or first)
    return range(int(first), end + 1) if end <= _MAX_PORT else range(0)


def _address(text: str | None) -> str | None:
    if not text:
        return None
    address = text.removeprefix("[").removesuffix("]")
    try:
        ipaddress.ip_address(address)
    except ValueError:
        raise FormError("a port with a valid IP address, or with none", '"8080:80"') from None
    return address


def mount(node: Node) -> Node:
    found = _MOUNT.fullmatch(node.text)
    if found is None:
        raise FormError("SOURCE:TARGET or SOURCE:TARGET:OPTIONS", "data:/var/lib/data")
    source, target = (found[1], found[2]) if found[2] else ("", found[1])
    is_bind = re.match(r"[./~]|\\\\|[A-Za-z]:", source) is not None
    entry: dict[str, Any] = {"type": "bind" if is_bind else "volume", "target": target}
    if source:
        entry["source"] = node.with_value(source)  # keeps the text with its variables
    if len(node.text) > 2:  # as in Compose
        entry[entry["type"]] = {}
    for option in (found[3] or "").split(","):
        if option in ("ro", "rw"):
            entry["read_only"] = option == "ro"
        elif option == "nocopy":
            entry["volume"] = {"nocopy": True}
        elif option in _PROPAGATIONS:
            entry.setdefault("bind", {})["propagation"] = option
        elif option in ("z", "Z"):
            entry.setdefault("bind", {})["selinux"] = option
    return node.with_tree(entry)


def device(node: Node) -> Node:
    source, *rest = values.text(node).value.split(":")
    if len(rest) > 2:
        return node.refused("a device has too many colons", "write SOURCE:TARGET:PERMISSIONS")
    target = rest[0] if rest and rest[0] else source
    permissions = rest[1] if len(rest) == 2 else "rwm"
    return node.with_tree({"source": source, "target": target, "permissions": permissions})


def hosts(node: Node) -> list[Node]:
    """Return `HOST=ADDRESS` for each address in an item of `extra_hosts`."""
    text = values.text(node).value
    host, separator, addresses = text.partition("=" if "=" in text else ":")
    if not host or not separator:
        return [node.refused("an item of `extra_hosts` has no address", "write HOST=ADDRESS")]
    bare = [each.removeprefix("[").removesuffix("]") for each in addresses.split(",")]
    return [node.with_value(f"{host}={address}") for address in bare]
