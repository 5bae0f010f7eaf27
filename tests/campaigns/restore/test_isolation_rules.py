"""A rehearsal's rules on the real kernel, between namespaces for a node, a container and a LAN."""

from __future__ import annotations

import subprocess
import sys

import pytest

from nodeagent.agent.features import isolation
from nodeagent.core.port_numbers import DNS_ADDRESS

NODE, OUTSIDE, CONTAINER = "10.0.0.2", "10.0.0.9", "172.18.0.2"
NETWORK = f"""
mount -t tmpfs none /run
ip link set lo up; ip address add {DNS_ADDRESS}/32 dev lo
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
connect() {{
    ip netns add $1; ip netns exec $1 sysctl -qw net.ipv6.conf.default.accept_dad=0
    ip link add $2 up type veth peer name eth0 netns $1; ip -n $1 link set eth0 up
    ip address add $3.1/24 dev $2; ip -n $1 address add $3.2/24 dev eth0
    ip address add $4::1/64 dev $2; ip -n $1 address add $4::2/64 dev eth0
    ip -n $1 route add default via $3.1; ip -n $1 route add default via $4::1
}}
connect container docker_gwbridge 172.18.0 fd00:1
connect lan eth0 10.0.0 fd00:2
ip -n lan address add {OUTSIDE}/24 dev eth0
nft -f -
"""
# Nothing listens on port 9, so a refusal shows that the packet has arrived.
CONNECT = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], 9), 5)
except ConnectionRefusedError:
    print("arrived")
except OSError:
    pass
"""
QUERY = f"""
import ctypes, os, socket, sys, dns.message
kind = getattr(socket, sys.argv[2])
server = socket.socket(type=kind)
server.bind(("{DNS_ADDRESS}", 53))
server.settimeout(1)
if kind == socket.SOCK_STREAM:
    server.listen()
assert ctypes.CDLL(None).setns(os.open("/run/netns/container", os.O_RDONLY), 0) == 0
client = socket.socket(type=kind)
client.connect(("{DNS_ADDRESS}", 53))
query = dns.message.make_query(sys.argv[1], "A", use_edns=0)
client.send(query.to_wire(prepend_length=kind == socket.SOCK_STREAM))
receiver = server.accept()[0] if kind == socket.SOCK_STREAM else server
receiver.settimeout(1)
try:
    print("arrived" * bool(receiver.recv(512)))
except TimeoutError:
    pass
"""


def arrives(*command: str, domain: str = "consul", is_isolated: bool = True) -> bool:
    rules = isolation.rules(domain, [NODE], ()) if is_isolated else ""
    # The shell has to stay, or the node's namespace would end when the command leaves it.
    script = ("unshare", "--net", "--mount", "sh", "-euc", f'{NETWORK}"$@"; :', "sh", *command)
    table = f"table inet test {{\n{rules}}}\n"
    result = subprocess.run(
        script, input=table, stdout=subprocess.PIPE, text=True, timeout=60, check=True
    )
    return "arrived" in result.stdout


@pytest.mark.parametrize(
    ("sender", "receiver", "is_allowed"),
    [
        pytest.param("container", NODE, True, id="another-node"),
        pytest.param("container", OUTSIDE, False, id="production-on-the-same-network"),
        pytest.param("container", "fd00:2::2", False, id="ipv6"),
        pytest.param("lan", CONTAINER, True, id="a-client-of-a-published-port"),
    ],
)
def test_connections(sender: str, receiver: str, is_allowed: bool) -> None:
    command = ("ip", "netns", "exec", sender, sys.executable, "-c", CONNECT, receiver)
    assert arrives(*command, is_isolated=False)
    assert arrives(*command) == is_allowed


@pytest.mark.parametrize("kind", ["SOCK_DGRAM", "SOCK_STREAM"])
@pytest.mark.parametrize(
    ("domain", "name", "is_allowed"),
    [
        ("consul", "db.service.consul", True),
        ("consul", "consul.example.org", False),
        ("cluster.internal.example.org", "db.service.cluster.internal.example.org", True),
        ("cluster.internal.example.org", "mail.example.org", False),
    ],
)
def test_queries(kind: str, domain: str, name: str, is_allowed: bool) -> None:
    assert arrives(sys.executable, "-c", QUERY, name, kind, domain=domain) == is_allowed
