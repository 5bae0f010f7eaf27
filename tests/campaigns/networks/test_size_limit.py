"""`find_size_limit` on the real kernel, in a network namespace whose firewall drops packets."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

PROGRAM = """
import json, socket
from nodeagent.machine.network.port_probe import find_size_limit
with socket.create_server(("127.0.0.2", 8301), backlog=1024):
    print(json.dumps(find_size_limit("127.0.0.1", "127.0.0.2", 8301, connect_timeout_s=0.5)))
"""
SCRIPT = """
ip link set lo up mtu 9000 gso_max_segs 1
nft "add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c $1"
exec "$2" -c "$3"
"""


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        pytest.param("ip length > 1500 drop", [9000, 1500, "lo"], id="a-switch-for-1500"),
        pytest.param("ip length > 9000 drop", None, id="all-arrive"),
        pytest.param("ip protocol icmp drop", None, id="no-icmp"),
        pytest.param("drop", None, id="the-peer-is-down"),
        pytest.param("tcp dport 8301 reject with tcp reset", None, id="a-closed-port"),
        pytest.param("tcp flags & psh != 0 drop", None, id="no-data-of-any-size"),
    ],
)
def test_only_a_loss_that_depends_on_the_size_is_reported(rule: str, expected: object) -> None:
    command = ("unshare", "--net", "sh", "-euc", SCRIPT, "sh", rule, sys.executable, PROGRAM)
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert json.loads(result.stdout) == expected
