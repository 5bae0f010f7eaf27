"""The ports on which a node listens."""

from __future__ import annotations

from nodeagent.core import port_numbers
from tests.lab.rig import images, versions
from tests.lab.rig.lab import Machine

# All that listens, and on which address: "*" is any, "-" none but the machine itself.
ON_ALL_NODES = {
    ("tcp", "-", 53, "systemd-resolve"),
    ("udp", "-", 53, "systemd-resolve"),
    ("tcp", "*", 5355, "systemd-resolve"),  # LLMNR; the distribution's
    ("udp", "*", 5355, "systemd-resolve"),
    ("tcp", "-", port_numbers.FILES_PORT, "systemd"),  # nodeagent-images.socket
    ("tcp", "-", 8500, "consul"),
    ("tcp", "-", 8600, "consul"),
    ("udp", "-", 8600, "consul"),
    ("tcp", "cluster", 8301, "consul"),
    ("udp", "cluster", 8301, "consul"),
    ("tcp", "cluster", 7946, "dockerd"),
    ("udp", "cluster", 7946, "dockerd"),
    ("udp", "*", 4789, ""),  # the kernel's VXLAN
}
if versions.engine() is None:  # Docker's own packages turn containerd's CRI off
    ON_ALL_NODES.add(("tcp", "-", 0, "containerd"))  # a port of the kernel's choice
LISTENERS = {
    "worker": ON_ALL_NODES,
    "server": ON_ALL_NODES
    | {
        ("tcp", "cluster", 8300, "consul"),
        ("tcp", "cluster", 2377, "dockerd"),
        ("tcp", "cluster", port_numbers.FILES_PORT, "nodeagent"),
    },
}
if images.CONSUL_MINOR >= (1, 14):
    LISTENERS["server"] |= {("tcp", "-", 8503, "consul")}  # gRPC with TLS


def listeners(machine: Machine) -> set[tuple[str, str, int, str]]:
    found = set()
    for line in machine.run("ss", "-H", "-tulnp").stdout.splitlines():
        kind, _, _, _, local, _, *process = line.split()
        address, _, port = local.rpartition(":")
        address = address.split("%")[0]
        where = {machine.address: "cluster", "0.0.0.0": "*", "[::]": "*"}.get(address, "-")
        assert where != "-" or address.startswith("127.") or address == "169.254.53.53", line
        name = process[0].split('"')[1] if process else ""
        if '("systemd",' in line:  # the service that a socket has started has it, too
            name = "systemd"
        found.add((kind, where, 0 if name == "containerd" else int(port), name))
    return found
