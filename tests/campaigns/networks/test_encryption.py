"""WireGuard for the containers' traffic, on machines with their own kernel. The order matters."""

from __future__ import annotations

import base64
import contextlib
import json
import re
import statistics
import time
from collections.abc import Iterator
from concurrent import futures
from dataclasses import dataclass

import pytest
import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers import wire
from tests.lab.observers.diagnosis import finding_with, wait_healthy
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images, releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.scenarios.backups import wait_said
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.reader import asking

pytestmark = pytest.mark.in_order

WORD = "marked-4711"
TIMEOUT_S = 240
LARGE_MB = 40
SITE = (
    f"sh -c 'mkdir /www; cd /www; echo {WORD} >index.html; head -c {LARGE_MB}m /dev/zero >large; "
    "httpd -f -p 0.0.0.0:80'"
)
CREATE = "docker service create -d --no-resolve-image --stop-signal KILL --network inner"
PUSH = "nodeagent push demo"
PEERS = "wg show nodeagent-wg peers"


@dataclass
class Site:
    """`web` runs on the worker, and a client on the server asks it through an overlay network."""

    lab: Lab
    laptop: Laptop
    server: Machine
    worker: Machine
    spare: Machine

    def set_encryption(self, value: str) -> None:
        file = self.laptop.home / "demo/cluster.yaml"
        settings = {**yaml.safe_load(file.read_text()), "network": {"encryption": value}}
        file.write_text(yaml.safe_dump(settings))

    def in_client(self, command: str) -> str:
        return self.server.sh(f"docker exec $(docker ps -qf name=client) {command}", timeout_s=120)

    def wait_answers(self) -> None:
        """Through ingress and through the overlay network."""
        by_ingress = ("curl", "-sm5", f"http://{self.server.address}")
        wait_until(lambda: WORD in self.lab.run(*by_ingress, check=False).stdout, TIMEOUT_S, "web")
        wait_until(
            lambda: WORD in self.in_client("timeout 5 wget -qO- web"), TIMEOUT_S, "the overlay"
        )

    def is_word_on_wire(self) -> bool:
        with wire.listening(self.lab, WORD) as seen:
            self.wait_answers()
            return sum(WORD.encode() in packet for packet in seen.packets) >= 2

    def forged_pings(self, packet: bytes) -> int:
        """Send a ping in VXLAN again, and return how many of it have reached the container."""
        count = (
            "docker exec $(docker ps -qf name=web) awk '/^Icmp: [0-9]/ {print $2}' /proc/net/snmp"
        )
        before = int(self.worker.sh(count))
        wire.send_again(self.lab, packet)
        self.worker.sh(f"ping -c1 {self.server.address}")  # by then it has long arrived
        return int(self.worker.sh(count)) - before


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    home = tmp_path_factory.mktemp("laptop")
    key = make_laptop(home)
    laptop = Laptop(lab, home, {"XDG_CACHE_HOME": str(home / "cache")})
    (home / "bin/nodeagent").symlink_to(cluster.release())
    (home / "demo").mkdir()
    settings = {"consul": cluster.cluster_file(lab)["consul"], "backups": {"every": "never"}}
    settings["ports"] = {"cluster": "open"}
    (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
    (home / "machines.txt").write_text(
        "server1 192.0.2.11 10.10.0.11\nworker1 192.0.2.21 10.10.0.21"
    )
    with contextlib.ExitStack() as undo:
        lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
        machines = []
        for name, number in {"server1": 11, "worker1": 21, "worker2": 22}.items():
            machine = lab.machine(name, address=f"10.10.0.{number}", own_kernel=True)
            undo.callback(machine.destroy)
            let_in(machine, f"192.0.2.{number}", key)
            sources = (repositories.nftables_source(lab), repositories.wireguard_source(lab))
            repositories.use_only(machine, *sources)
            machine.write("/etc/sysctl.d/99-strict.conf", "net.ipv4.conf.all.rp_filter = 1\n")
            machines.append(machine)
        made = Site(lab, laptop, *machines)
        for machine in machines[:2]:
            machine.boot()
        laptop.must(f"python3 {releases.of(releases.LAST)} bootstrap demo machines.txt --open")
        cluster.on_all(machines[:2], f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        made.server.sh(
            "docker network create -d overlay inner; "
            f"{CREATE} --name web -p 80:80 --constraint node.hostname==worker1 "
            f"{cluster.BOX_IMAGE} {SITE}; "
            f"{CREATE} --name client --constraint node.role==manager {cluster.BOX_IMAGE} sleep 1d"
        )
        made.wait_answers()
        yield made


@contextlib.contextmanager
def blocked_port(lab: Lab) -> Iterator[None]:
    """A provider's firewall."""
    chain = "chain wall { type filter hook forward priority 0; udp dport 8310 drop; };"
    lab.run("nft", f"table bridge provider {{ {chain} }}")
    try:
        yield
    finally:
        lab.run("nft", "delete table bridge provider")


def admit_by_interface(machine: Machine, *more: str) -> None:
    """An owner's firewall, loaded as Debian's nftables.service does, but beside Docker's rules."""
    uplink = machine.sh(f"ip -o address show to {machine.address}").split()[1]
    names = ", ".join(("lo", uplink, "docker0", "docker_gwbridge", "nodeagent0", *more))
    chain = f"type filter hook input priority 0; policy drop; iifname {{ {names} }} accept;"
    chain += " ct state established,related accept;"
    machine.sh("nft delete table inet owner || :")
    machine.run("nft", f"table inet owner {{ chain input {{ {chain} }}; }}")


def test_push_switches_nothing_while_packets_are_dropped_and_then_loses_no_request(
    site: Site,
) -> None:
    nodes = (site.server, site.worker)
    engines = list(map(engine_pid, nodes))
    with asking(site.lab, site.server.address) as answers:
        site.laptop.must(f"{PUSH} --upgrade")
        site.set_encryption("wireguard")
        with blocked_port(site.lab):
            said = " ".join(site.laptop.type(PUSH).split())
            assert "server1 and worker1 have no WireGuard handshake on UDP port 8310" in said
            assert said.endswith("exit 3")
            assert site.is_word_on_wire()
            wait_said(site.worker, "nodeagent diagnose", "worker1 has no WireGuard handshake")
            assert "is not encrypted" in site.laptop.must("nodeagent status demo")
            for node in nodes:
                admit_by_interface(node)
        began = time.monotonic()
        said = " ".join(site.laptop.type(PUSH).split())
        print(f"after {time.monotonic() - began:.0f} s: {said}")
        assert "worker1 do not reach server1 through the tunnel on UDP port 4789" in said
        assert said.endswith("exit 3")
        assert site.is_word_on_wire()
        wait_said(site.worker, "nodeagent diagnose", "worker1 drops the packets that come out")
        [interface] = re.findall(r"accept the packets of the interface ([\w-]+)", said)
        for node in nodes:
            admit_by_interface(node, interface)
        assert "is encrypted" in site.laptop.must(PUSH)
        assert "nodes is encrypted" in site.laptop.must("nodeagent status demo")
        assert not site.is_word_on_wire()
    print(answers)
    assert set(answers) == {WORD}
    assert list(map(engine_pid, nodes)) == engines
    assert site.in_client("wget -qO- web/large | wc -c") == str(LARGE_MB << 20)
    admit_by_interface(site.worker)  # D5: again without the tunnel, now that it is in use
    finding = finding_with(site.worker, "host.net.firewall", "udp 4789 in WireGuard's tunnel")
    for node in nodes:
        assert "provider" not in node.sh("nodeagent diagnose", check=False, timeout_s=TIMEOUT_S)
    site.worker.sh("\n".join(finding["fix"]))
    site.wait_answers()
    for node in nodes:
        node.sh("nft delete table inet owner")
        wait_healthy(node, TIMEOUT_S)


def test_nothing_is_in_the_clear_while_nodes_join_reboot_and_leave(site: Site) -> None:
    with wire.listening(site.lab, WORD) as seen, asking(site.lab, site.server.address):
        site.spare.boot()
        site.spare.wait_booted(TIMEOUT_S)
        site.spare.sh("apt-get -q update && apt-get -qy install nftables", timeout_s=TIMEOUT_S)
        admit_by_interface(site.spare)
        with futures.ThreadPoolExecutor(1) as pool:
            add = "nodeagent add demo worker2 192.0.2.22 10.10.0.22 --open"
            adding = pool.submit(site.laptop.must, add)
            status = "nodeagent status || :"
            wait_until(
                lambda: "tunnel," in site.spare.sh(status), 2 * TIMEOUT_S, "its wait", pause_s=3
            )
            assert "worker2" not in site.server.sh("docker node ls")
            admit_by_interface(site.spare, "nodeagent-wg")
            print(adding.result())
        site.spare.sh("nft delete table inet owner")
        by_spare = ("curl", "-sm5", f"http://{site.spare.address}")
        wait_until(lambda: WORD in site.lab.run(*by_spare, check=False).stdout, 120, "worker2")
        assert len(site.worker.sh(PEERS).split()) == 2
        site.laptop.must("nodeagent remove demo worker2 --yes")
        wait_until(lambda: len(site.worker.sh(PEERS).split()) == 1, 120, "worker2 to be no peer")
        assert "nodeagent" not in site.spare.sh("ip link; nft list tables; ls /etc/systemd/system")
        assert "4789" not in site.spare.sh("ip rule")
        site.spare.kill()

        # It boots without its agent, and so without Consul's word.
        site.worker.sh("systemctl disable nodeagent; systemctl kill -s KILL nodeagent")
        site.worker.reboot(TIMEOUT_S)
        site.worker.wait_booted(TIMEOUT_S)
        site.wait_answers()
        assert site.worker.sh("systemctl is-active nodeagent", check=False) == "inactive"
        site.worker.sh("ip link delete nodeagent-wg")
        site.worker.sh("docker exec $(docker ps -qf name=web) ping -c2 -W1 tasks.client || :")
        site.worker.sh("systemctl enable --now nodeagent", timeout_s=120)
        site.wait_answers()

        keys = [node.sh(PEERS) for node in (site.server, site.worker)]
        site.server.sh("nodeagent secrets rotate wireguard", timeout_s=TIMEOUT_S)
        wait_until(lambda: site.worker.sh(PEERS) != keys[1], 60, "the server's new key")
        wait_until(lambda: site.server.sh(PEERS) != keys[0], 60, "the worker's new key")
        site.wait_answers()
        assert seen.packets == []
    private_key = site.worker.sh("wg show nodeagent-wg private-key")
    assert private_key not in site.server.sh("nodeagent consul kv get -recurse")
    assert len(site.worker.sh(f"ls {paths.WIREGUARD_KEYS}").split()) == 2


def test_the_tunnels_speed_beside_one_made_by_hand(site: Site) -> None:
    """A benchmark: it prints, and judges no time."""
    pair = [site.server, site.worker]
    cluster.on_all(pair, "systemctl stop nodeagent; umask 077; wg genkey >/root/key")
    public_keys = cluster.on_all(pair, "wg pubkey </root/key")
    for node, peer, key in zip(pair, pair[::-1], public_keys[::-1], strict=True):
        node.sh(
            "ip link add hand type wireguard; wg set hand listen-port 51820 private-key /root/key "
            f"peer {key} endpoint {peer.address}:51820 allowed-ips {peer.address}; "
            f"ip address add {node.address}/32 dev hand; ip link set hand mtu 1440 up; "
            f"ip route add default dev hand src {node.address} table 51820; "
            "sysctl -q net.ipv4.conf.hand.rp_filter=2"
        )
    without_ours = "systemctl stop nodeagent-ports; nft delete table inet nodeagent || :"
    rule = "ip rule delete pref 80 || :; ip rule add pref 80 ipproto udp dport 4789 lookup"
    ways = {
        "ours": "systemctl start nodeagent-ports; ip rule delete pref 80 || :",
        "by hand": f"{without_ours}; {rule} 51820",
        "none": f"{without_ours}; {rule} main",
    }
    url = f"http://{site.server.address}/large"
    speeds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(7):
        for name, script in ways.items():
            cluster.on_all(pair, script)
            site.wait_answers()
            curl = ("curl", "-sf", "-o/dev/null", "-w%{speed_download}", url)
            speeds[name].append(float(site.lab.run(*curl, timeout_s=120).stdout) / 1e6)
    cluster.on_all(pair, f"{ways['ours']}; ip link delete hand; systemctl start nodeagent")
    medians = {name: round(statistics.median(each), 1) for name, each in speeds.items()}
    print("MB/s:", medians, speeds)


def test_what_200_peers_cost_a_round(site: Site) -> None:
    pair = [site.server, site.worker]
    for node in pair:
        cluster.install_driver(node, "/srv/time_encryption")
    cluster.wait_ready(pair, TIMEOUT_S)
    few_ms = [int(node.sh("/srv/time_encryption", timeout_s=300)) for node in pair]
    names = [f"false{number}" for number in range(200)]
    for start in range(0, len(names), 25):
        operations = []
        for number, name in enumerate(names[start : start + 25], start):
            report = json.dumps({"is_wanted": True, "public_key": f"{number + 1:064x}"})
            value = base64.b64encode(report.encode()).decode()
            key = f"nodeagent/demo/nodes/{name}/wireguard"
            operations += [
                {
                    "Node": {
                        "Verb": "set",
                        "Node": {"Node": name, "Address": f"10.99.0.{number + 1}"},
                    }
                },
                {"KV": {"Verb": "set", "Key": key, "Value": value}},
            ]
        cluster.ask_consul(site.server, "txn", "-XPUT", "-d", json.dumps(operations))
    wait_until(lambda: len(site.worker.sh(PEERS).split()) == 201, 120, "all peers", pause_s=2)
    many_ms = [int(node.sh("/srv/time_encryption", timeout_s=300)) for node in pair]
    print(f"ms on the server and the worker: {few_ms} with 1 peer, {many_ms} with 201")
    site.wait_answers()
    deletions = [{"Node": {"Verb": "delete", "Node": {"Node": name}}} for name in names]
    for start in range(0, len(names), 50):
        cluster.ask_consul(site.server, "txn", "-XPUT", "-d", json.dumps(deletions[start:][:50]))
    wait_until(lambda: len(site.worker.sh(PEERS).split()) == 1, 120, "one peer", pause_s=2)


def test_off_and_on_lose_no_request_and_a_forged_packet_reaches_no_container(site: Site) -> None:
    with asking(site.lab, site.server.address) as answers:
        site.set_encryption("off")
        assert "is not encrypted" in site.laptop.must(PUSH)
        assert site.is_word_on_wire()
        pair = [site.server, site.worker]
        left = "ip link; ip rule; nft list ruleset; ls /etc/systemd/system /etc/nodeagent"
        traces = re.compile("nodeagent-wg|wireguard|lookup 8310|chain encrypted")
        wait_until(lambda: not any(map(traces.search, cluster.on_all(pair, left))), 60, "no trace")
        with wire.listening(site.lab, WORD) as seen:
            site.in_client("ping -c1 tasks.web")
            ping = next(each for each in seen.packets if each[59] == 1 and each[70] == 8)
        assert site.forged_pings(ping) == 1
        site.set_encryption("wireguard")
        assert "is encrypted" in site.laptop.must(PUSH)
    print(answers)
    assert set(answers) == {WORD}
    assert site.forged_pings(ping) == 0
    site.worker.sh(
        "systemctl stop nodeagent; nft flush ruleset; systemctl restart systemd-networkd"
    )
    assert site.forged_pings(ping) == 0
    with wire.listening(site.lab, WORD) as seen:
        wait_until(
            lambda: WORD in site.in_client("timeout 5 wget -qO- tasks.web"), 60, "the overlay"
        )
        assert seen.packets == []
