"""What a container reaches of its node and of the cluster."""

from __future__ import annotations

import json

import pytest

from tests.lab.clusters import cluster
from tests.lab.observers.secret_searches import MANAGER_TOKEN, PREFIX, ask
from tests.lab.rig.lab import METADATA_ADDRESS, Machine

REFUSED = "Connection refused"
UNREACHABLE = "No route to host"  # in the kernel's words to the sender, not a time-out
# A line for each target: the address, and what trying it comes to. Consul's HTTP would answer a
# GET, and its RPC port a client with TLS; whoever says something else is not talked to.
PROBE = """
for target in {targets}; do
    said=$(printf 'GET /v1/status/leader HTTP/1.0\\r\\n\\r\\n' \
        | nc -w 5 ${{target%:*}} ${{target#*:}} 2>&1 | tail -n 1)
    echo "$target ${{said##*: }}"
done
"""


def in_container(machine: Machine, network: str, script: str) -> str:
    run = ("docker", "run", "--rm", "--network", network, cluster.BOX_IMAGE, "sh", "-c", script)
    return machine.run(*run, check=False, timeout_s=120).stdout.strip()


def gateways(machine: Machine) -> list[str]:
    """The machine's addresses towards its containers."""
    said = machine.run("ip", "-json", "-4", "address").stdout
    links = [each for each in json.loads(said) if each["ifname"].startswith(("docker", "br-"))]
    return [address["local"] for link in links for address in link["addr_info"]]


def assert_isolated(machine: Machine, network: str, four: list[Machine]) -> None:
    """Its Engine forwards to the other nodes' Consul, where without a certificate it is sent off.

    The ports are the same for a stranger: see test_5_protocols.py.
    """
    own = ["127.0.0.1", *gateways(machine), *(each.address for each in four)]
    assert len(own) > 5, "there is a gateway"
    wanted = dict.fromkeys((f"{address}:8500" for address in own), REFUSED)
    wanted |= dict.fromkeys((f"{each.address}:8600" for each in four), REFUSED)
    wanted[f"{METADATA_ADDRESS}:80"] = UNREACHABLE
    wanted |= dict.fromkeys((f"{each.address}:8300" for each in four[:3]), "")  # hung up on
    said = in_container(machine, network, PROBE.format(targets=" ".join(wanted)))
    assert dict(line.partition(" ")[::2] for line in said.splitlines()) == wanted


def test_a_container_reaches_neither_metadata_nor_consul(four: list[Machine]) -> None:
    """On the default bridge. The campaign `security` has the other kinds of network."""
    for machine in (four[0], four[-1]):
        assert_isolated(machine, "bridge", four)


@pytest.mark.parametrize("role", ["server", "worker"])
def test_a_container_with_the_hosts_network_is_told_names_only(
    four: list[Machine], role: str
) -> None:
    """It is on the machine itself as far as networks go, so Consul answers; it has no token."""
    machine = four[0] if role == "server" else four[-1]
    paths = {
        "catalog/nodes": "200",
        "catalog/services": "200",
        "status/leader": "200",
        "kv/?recurse": "404",
        f"kv/{MANAGER_TOKEN}": "403",
        f"kv/{PREFIX}worker/swarm": "403",
        "agent/self": "403",
        "acl/tokens": "403",
    }
    script = "".join(
        f"printf 'GET /v1/{path} HTTP/1.0\\r\\n\\r\\n' | nc -w 5 127.0.0.1 8500 | head -n 1;"
        for path in paths
    )
    said = in_container(machine, "host", script)
    assert [line.split()[1] for line in said.splitlines()] == list(paths.values())
    written = ask(machine, "PUT", f"kv/{PREFIX}nodes/{machine.name}/x", "x")
    assert written.status == 403


def test_only_root_can_write_a_nodes_configuration(four: list[Machine]) -> None:
    directories = "/etc/nodeagent /var/lib/nodeagent /opt/nodeagent"
    for machine in (four[0], four[-1]):
        assert int(machine.sh(f"find {directories} | wc -l")) > 100
        others = f"find {directories} ! -type l ( ! -uid 0 -o -perm /022 )"
        found = machine.run(*others.split()).stdout.splitlines()
        assert [path for path in found if "/engine/data/" not in path] == []
