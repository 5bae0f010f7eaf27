"""What the collectors of the machine's group make of what a real machine shows."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose import run_checks
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.config_facts import data_root
from nodeagent.diagnose.host import facts as host_facts
from nodeagent.diagnose.network import facts as network_facts
from nodeagent.diagnose.network.firewall_trace import Packet, find_dropping_rule, parse_firewall
from nodeagent.machine.probes.protocol import HttpResponse, Space, Stat
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.probes import FakeProbes

GIB = 1 << 30
ACCEPT = {"accept": None}
SOURCES: dict[str, FactSource[Any]] = {
    each.name: each for each in (*host_facts.SOURCES, *network_facts.SOURCES)
}

# journalctl -k -o short-unix of a Debian 12 machine
OOM = """\
1700000000.123456 n1 kernel: stress invoked oom-killer: gfp_mask=0x140cca(GFP_HIGHUSER_MOVABLE)
1700000000.123460 n1 kernel: oom-kill:constraint=CONSTRAINT_NONE,nodemask=(null),cpuset=/,mems_allo\
wed=0,global_oom,task_memcg=/system.slice/docker.service,task=dockerd,pid=707,uid=0
1700000000.123470 n1 kernel: Out of memory: Killed process 707 (dockerd) total-vm:1828404kB, anon-rs
1700000100.000001 n1 kernel: oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=docker-1.\
scope,task_memcg=/system.slice/docker-1.scope,task=python3,pid=811,uid=0
1700000100.000002 n1 kernel: Memory cgroup out of memory: Killed process 811 (python3) total-vm:1kB,
"""
ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
host0\t00000000\t01000A0A\t0003\t0\t0\t0\t00000000\t0\t0\t0
host0\t00000A0A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
*\t0C060A0A\t00000000\t0205\t0\t0\t5\tFFFFFFFF\t0\t0\t0
"""
ARP = """\
IP address       HW type     Flags       HW address            Mask     Device
10.10.0.1        0x1         0x2         5e:9e:16:bc:16:1a     *        host0
10.10.6.21       0x1         0x0         00:00:00:00:00:00     *        host0
"""
# The table `filter` of an Ubuntu 22.04 machine with `ufw enable`, shortened
UFW = """\
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:ufw-before-input - [0:0]
:ufw-not-local - [0:0]
:ufw-user-input - [0:0]
:ufw-after-input - [0:0]
:ufw-skip-to-policy-input - [0:0]
-A INPUT -j ufw-before-input
-A INPUT -j ufw-after-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-not-local -j DROP
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
-A ufw-user-input -s 10.10.0.0/16 -p tcp -m multiport --dports 2377,7946,8300:8302 -j ACCEPT
-A ufw-after-input -p udp -m udp --dport 137 -j ufw-skip-to-policy-input
-A ufw-skip-to-policy-input -j DROP
"""


def read(name: str, probes: FakeProbes) -> Any:
    source: FactSource[Any] = SOURCES[name]
    return source.read(Context(probes))


def iptables(lines: list[str]) -> network_facts.Firewall:
    return {"iptables": lines, "legacy": [], "nft": [], "has_ufw": False, "has_firewalld": False}


def into(protocol: str, port: int, source: str = "10.10.6.21") -> Packet:
    return Packet(protocol, port, source, "10.10.6.11", "host0")


def test_the_data_root_is_the_engines_and_big_logs_are_named_where_it_is_short() -> None:
    log = "/data/docker/containers/1/1-json.log"
    probes = FakeProbes(
        files={"/etc/docker/daemon.json": '{"data-root": "/data/docker"}'},
        stats={log: Stat(0o640, 0, 3 * GIB, 0.0)},
        file_systems={"/": Space(9 * GIB, 8 * GIB, 1, 1), "/data/docker": Space(9 * GIB, 0, 0, 0)},
    )
    found = read("host.disks", probes)
    assert list(found["places"]) == ["/", "/data/docker"]
    assert found["biggest"] == [[log, 3 * GIB]]


@pytest.mark.parametrize(
    ("config", "root"),
    [
        pytest.param("", "/var/lib/containerd", id="no-file"),
        pytest.param('version = 2\nroot = "/data/ctd"\n[grpc]\n', "/data/ctd", id="moved"),
        pytest.param("root = '/data/ctd'\n", "/data/ctd", id="moved-in-single-quotes"),
        pytest.param('#root = "/data/ctd"\n', "/var/lib/containerd", id="commented-out"),
        pytest.param('[plugins]\n  root = "/x"\n', "/var/lib/containerd", id="a-plugins-own"),
    ],
)
def test_the_disk_of_containerds_images_is_inspected(config: str, root: str) -> None:
    probes = FakeProbes(
        files={"/etc/containerd/config.toml": config},
        file_systems={"/": Space(9 * GIB, 8 * GIB, 1, 1), root: Space(8 * GIB, 0, 1, 1)},
    )
    assert list(read("host.disks", probes)["places"]) == ["/", root]


def test_a_disk_that_containerd_misses_is_known_from_systemd() -> None:
    shown = "What=/dev/sdb\nLoadState=loaded\nActiveState=inactive\nSourcePath=/etc/fstab\nJob="
    none = "LoadState=not-found\nActiveState=inactive"
    probes = FakeProbes(
        files={"/etc/containerd/config.toml": 'root = "/data/ctd"'},
        commands={
            ("systemctl", "show", "-p"): "Id=containerd.service\nActiveState=active",
            ("systemctl", "show", "--property"): f"{shown}\n\n{none}",
        },
    )
    missing = read("host.disks", probes)["not_mounted"]
    assert missing == [{"place": "/data", "disk": "/dev/sdb"}]


@pytest.mark.parametrize("text", ["", "{,}", "[]", '{"data-root": 3}'])
def test_a_wrong_daemon_json_means_the_engines_default(text: str) -> None:
    files = {"/etc/docker/daemon.json": text}
    assert data_root(Context(FakeProbes(files=files))) == "/var/lib/docker"


def test_a_systemd_that_hangs_is_waited_for_once() -> None:
    class Hanging(FakeProbes):
        asked = 0

        def run(self, *command: str, **_: object) -> str:
            self.asked += 1
            raise HostError("run", command[0], "timeout: no end within 1 s")

    probes = Hanging(file_systems={"/": Space(9, 9, 9, 9)})
    context = Context(probes)
    assert list(SOURCES["host.disks"].read(context)["places"]) == ["/"]
    with pytest.raises(HostError, match="timeout"):
        _ = context.units
    assert probes.asked == 1


def test_who_was_killed_is_read_only_if_somebody_was() -> None:
    files = {"/proc/vmstat": "oom_kill 0\n", "/proc/meminfo": "MemTotal: 4096 kB\n"}
    assert read("host.memory", FakeProbes(files=files))["killed"] == []
    probes = FakeProbes(
        files={**files, "/proc/vmstat": "nr_x 1\noom_kill 2\n"},
        commands={("journalctl", "-b", "-k"): OOM},
    )
    assert read("host.memory", probes)["killed"] == [
        {
            "at": 1700000000.12347,
            "program": "dockerd",
            "unit": "docker.service",
            "cgroup": "/system.slice/docker.service",
            "is_machine": True,
        },
        {
            "at": 1700000100.000002,
            "program": "python3",
            "unit": "",
            "cgroup": "/system.slice/docker-1.scope",
            "is_machine": False,
        },
    ]


def test_the_time_is_bounded_by_files_certificates_and_the_metadata_service() -> None:
    pem = "/var/lib/nodeagent/consul/config/ca.pem"
    probes = FakeProbes(
        files={pem: "PEM"},
        stats={"/run/nodeagent/status.json": Stat(0o644, 0, 1, 1.7e9 + 500)},
        parsed_certificates={"PEM": [{"not_before": 5.0, "not_after": 6.0, "subject": "CN=x"}]},
        answers={
            host_facts.METADATA_URL: HttpResponse(
                200, {"date": "Tue, 14 Nov 2023 22:14:20 GMT"}, ""
            )
        },
    )
    found = read("host.clock", probes)
    assert found["newest"] == [1.7e9 + 500, "/run/nodeagent/status.json"]
    assert found["certificates"] == [{"path": pem, "not_before": 5.0}]
    assert found["their_lead_s"] == 60.0
    assert read("host.clock", FakeProbes())["their_lead_s"] is None


def test_modules_are_loaded_built_in_there_or_missing() -> None:
    home = "/lib/modules/6.1.0-13-amd64"
    probes = FakeProbes(
        files={
            "/proc/sys/kernel/osrelease": "6.1.0-13-amd64\n",
            "/proc/modules": "bridge 311296 1 br_netfilter, Live 0x0\n",
            f"{home}/modules.builtin": "kernel/fs/overlayfs/overlay.ko\n",
            f"{home}/modules.dep": "kernel/net/bridge/br_netfilter.ko.xz: kernel/net/x.ko.xz\n",
            "/etc/modprobe.d/no.conf": "# x\nblacklist br-netfilter\ninstall veth /bin/true\n"
            "install bridge /usr/sbin/x\n",
            "/proc/mounts": "cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n",
        },
        stats={"/lib/modules": Stat(0o755, 0, 0, 0.0, True), home: Stat(0o755, 0, 0, 0.0, True)},
    )
    found = read("host.kernel", probes)
    assert found["modules"] == {
        **{"overlay": "built in", "vxlan": "missing", "bridge": "loaded"},
        **{"br_netfilter": "there", "veth": "missing"},
    }
    assert sorted(found["refused"]) == ["br_netfilter", "veth"]
    assert (found["cgroups"], found["is_container"]) == (1, False)


def test_what_the_kernel_lacks_is_left_out() -> None:
    files = {"/proc/sys/net/ipv4/ip_forward": "0\n"}
    assert read("host.settings", FakeProbes(files=files)) == {"ip_forward": 0}


def test_routes_are_converted_to_dotted_form() -> None:
    probes = FakeProbes(
        files={"/proc/net/route": ROUTES},
        commands={("systemctl", "show"): "Id=docker.service\nActiveState=inactive\n"},
    )
    found = read("net.routes", probes)
    assert found["overlays"] == {}
    assert [(each["card"], each["network"]) for each in found["routes"]] == [
        ("host0", "0.0.0.0/0"),
        ("host0", "10.10.0.0/16"),
        ("*", "10.10.6.12/32"),
    ]
    assert [each["is_refused"] for each in found["routes"]] == [False, False, True]


def test_members_that_consul_saw_last_are_asked_while_it_is_down() -> None:
    probes = FakeProbes(
        files={
            str(network_facts.SERF_SNAPSHOT): "alive: a 10.10.6.21:8301\nalive: b 10.10.6.22:8301\n"
            "clock: 9\nnot-alive: b\n",
            "/proc/net/arp": ARP,
        },
        connections={("10.10.6.21", 8301): "timeout"},
    )
    found = read("net.peers", probes)
    assert found["asked"] == {"10.10.6.21": {"8301": "timeout"}}
    assert found["engines"] == {"10.10.6.21": "refused"}
    assert found["neighbours"] == {"10.10.0.1": True, "10.10.6.21": False}


def test_the_running_consul_knows_more_than_its_file() -> None:
    """Of a node that was cut off and has come back, the last line in the file can say that it has
    failed, until Consul has something else to append."""
    member = {"Name": "b", "Addr": "10.10.6.22", "Status": 1, "Tags": {}}
    failed = {"Name": "c", "Addr": "10.10.6.23", "Status": 4, "Tags": {}}
    probes = FakeProbes(
        files={str(network_facts.SERF_SNAPSHOT): "alive: b 10.10.6.22:8301\nnot-alive: b\n"},
        answers={
            "http://127.0.0.1:8500/": HttpResponse(200, {}, "Consul Agent"),
            "http://127.0.0.1:8500/v1/agent/members": HttpResponse(200, {}, [member, failed]),
        },
        connections={("10.10.6.22", 8301): "connected", ("10.10.6.22", 7946): "timeout"},
    )
    found = read("net.peers", probes)
    assert found["asked"] == {"10.10.6.22": {"8301": "connected"}}
    assert found["failed"] == ["10.10.6.23"]
    assert found["engines"] == {"10.10.6.22": "timeout"}


def test_the_unit_of_a_listener_is_in_its_cgroup() -> None:
    listener = {"protocol": "tcp", "address": "0.0.0.0", "port": 8500, "pid": 9, "program": "nginx"}
    probes = FakeProbes(
        files={"/proc/9/cgroup": "0::/system.slice/nginx.service\n"},
        listening_ports=[listener, {**listener, "port": 80}],
    )
    assert read("net.ports", probes) == [{**listener, "unit": "nginx.service"}]


def test_a_time_service_is_known_by_its_port() -> None:
    listener = {"protocol": "udp", "address": "0.0.0.0", "port": 123, "pid": 0, "program": "ntpd"}
    facts = {
        **{"clock": {"is_synced": False, "uptime_s": 5000.0}, "units": {}},
        **{"host.kernel": {"is_container": False}, "net.ports": []},
    }
    [check] = run_checks.find_checks("host.clock.sync")
    assert list(check.judge(Facts(facts, {})))
    facts["net.ports"] = read("net.ports", FakeProbes(listening_ports=[listener]))
    assert not list(check.judge(Facts(facts, {})))


def test_a_dangling_resolv_conf_is_distinguished_from_a_missing_one() -> None:
    assert read("net.dns", FakeProbes())["is_dangling"] is False
    found = read("net.dns", FakeProbes(files={"/etc/resolv.conf": "nameserver 10.10.0.1\n"}))
    assert (found["servers"], found["answers"]) == (["10.10.0.1"], {"10.10.0.1": "answers"})


@pytest.mark.parametrize(
    ("packet", "is_dropped"),
    [
        (into("tcp", 8301), False),
        (into("tcp", 2377), False),
        (into("udp", 8301), True),
        (into("tcp", 8301, "192.168.1.1"), True),
        (into("tcp", 22, "192.168.1.1"), False),
        (Packet("tcp", 8301, "10.10.6.11", "10.10.6.21", "host0", is_inbound=False), False),
    ],
)
def test_a_packet_finds_its_way_through_ufw(packet: Packet, is_dropped: bool) -> None:
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{UFW}"})
    assert (
        bool(find_dropping_rule(parse_firewall(read("net.firewall", probes)), packet)) is is_dropped
    )


@pytest.mark.parametrize(("match", "is_dropped"), [("--syn", True), ("! --syn", False)])
def test_a_rule_about_connections_that_begin_is_distinguished_from_its_opposite(
    match: str, is_dropped: bool
) -> None:
    rules = f":INPUT ACCEPT [0:0]\n-A INPUT -p tcp {match} -j DROP\n"
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{rules}"})
    tables = parse_firewall(read("net.firewall", probes))
    assert bool(find_dropping_rule(tables, into("tcp", 8301))) is is_dropped


@pytest.mark.parametrize("banned", [3, 9000])
def test_addresses_that_are_banned_by_the_thousand_hide_no_rule(banned: int) -> None:
    """fail2ban's chains come before ufw's."""
    bans = [f"-A f2b-sshd -s 1.1.{n >> 8}.{n & 255}/32 -j REJECT" for n in range(banned)]
    jump = "-A INPUT -p tcp -m multiport --dports 22 -j f2b-sshd"
    said = "\n".join([":f2b-sshd - [0:0]", *bans, jump, UFW])
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{said}"})
    tables = parse_firewall(read("net.firewall", probes))
    assert not find_dropping_rule(tables, into("tcp", 8301))
    assert find_dropping_rule(tables, into("udp", 8301))


@pytest.mark.parametrize(("allowed", "is_dropped"), [(3, True), (9000, False)])
def test_what_is_let_in_further_down_than_was_read_is_not_known(
    allowed: int, is_dropped: bool
) -> None:
    rules = [f"-A INPUT -s 1.1.{n >> 8}.{n & 255}/32 -j ACCEPT" for n in range(allowed)]
    said = "\n".join([":INPUT DROP [0:0]", *rules])
    probes = FakeProbes(commands={("iptables-save",): f"*filter\n{said}"})
    assert (
        bool(find_dropping_rule(parse_firewall(read("net.firewall", probes)), into("tcp", 8301)))
        is is_dropped
    )


@pytest.mark.parametrize(
    ("policy", "legacy_policy", "rule"),
    [
        ("DROP", "ACCEPT", "policy of INPUT: drop"),
        ("ACCEPT", "DROP", "policy of iptables-legacy INPUT: drop"),
        ("ACCEPT", "ACCEPT", ""),
    ],
)
def test_a_packet_has_to_pass_the_legacy_tables_too(
    policy: str, legacy_policy: str, rule: str
) -> None:
    probes = FakeProbes(
        commands={
            ("iptables-save",): f"*filter\n:INPUT {policy} [0:0]",
            ("iptables-legacy-save",): f"*filter\n:INPUT {legacy_policy} [0:0]",
        },
        files={"/proc/net/ip_tables_names": "nat\nfilter\n"},
    )
    assert (
        find_dropping_rule(parse_firewall(read("net.firewall", probes)), into("tcp", 8301)) == rule
    )


def nft(chain: str, *expressions: dict[str, Any], **values: str) -> dict[str, Any]:
    """A rule of firewalld's; a chain of its own with `values`."""
    table = {"family": "inet", "table": "firewalld"}
    if values:
        return {"chain": {**table, "name": chain, "type": "filter", **values}}
    return {"rule": {**table, "chain": chain, "expr": list(expressions)}}


def match(kind: str, key: str, right: Any, op: str = "==") -> dict[str, Any]:
    return {"match": {"op": op, "left": {kind: {"key": key}}, "right": right}}


@pytest.mark.parametrize(("source", "is_dropped"), [("10.10.6.21", False), ("1.1.1.1", True)])
def test_firewalld_lets_the_cluster_in_by_its_zone_alone(source: str, is_dropped: bool) -> None:
    """Its first rules take what a connection brings that was let in before."""
    network = {"prefix": {"addr": "10.10.0.0", "len": 16}}
    of_cluster = {"payload": {"protocol": "ip", "field": "saddr"}}
    rules = [
        nft("filter_INPUT", hook="input", policy="accept"),
        nft("filter_INPUT", match("ct", "state", ["established", "related"], "in"), ACCEPT),
        nft("filter_INPUT", match("ct", "status", "dnat", "in"), ACCEPT),
        nft("filter_INPUT", match("meta", "iifname", "lo"), ACCEPT),
        nft("filter_INPUT", {"jump": {"target": "filter_INPUT_ZONES"}}),
        nft("filter_INPUT", {"reject": {"type": "icmpx", "expr": "admin-prohibited"}}),
        nft(
            "filter_INPUT_ZONES",
            {"match": {"op": "==", "left": of_cluster, "right": network}},
            {"goto": {"target": "filter_IN_trusted"}},
        ),
        nft("filter_IN_trusted", ACCEPT),
    ]
    said = json.dumps({"nftables": [{"metainfo": {}}, *rules]})
    probes = FakeProbes(commands={("nft",): said})
    tables = parse_firewall(read("net.firewall", probes))
    assert bool(find_dropping_rule(tables, into("tcp", 8301, source))) is is_dropped


@pytest.mark.parametrize(
    ("rule", "is_dropped"),
    [
        ("-A INPUT -p tcp -m tcp --dport 8301 -j DROP", True),
        ("-A INPUT ! -s 10.10.0.0/16 -p tcp -m tcp --dport 8301 -j DROP", False),
        ("-A INPUT ! -i lo -p tcp -m multiport --dports 22,8300:8302 -j REJECT", True),
        ("-A INPUT -p tcp -m recent --rcheck --name x --rsource -j DROP", False),
        ("-A INPUT -p tcp -m set --match-set ok src -j ACCEPT\n-A INPUT -j DROP", False),
        ("-A INPUT -m set --match-set nodes src -j RETURN\n-A INPUT -j DROP", False),
        ("-A INPUT -m comment --comment 'no, none' -j DROP", True),
        ("-A INPUT -j LOG\n-A INPUT -p tcp -j X\n-A X -p udp -j DROP", False),
    ],
)
def test_a_rule_that_is_not_understood_drops_nothing(rule: str, is_dropped: bool) -> None:
    found = iptables([":INPUT ACCEPT [0:0]", *rule.splitlines()])
    assert bool(find_dropping_rule(parse_firewall(found), into("tcp", 8301))) is is_dropped


def test_nothing_leads_out_of_a_circle_of_chains() -> None:
    lines = [":INPUT ACCEPT [0:0]", "-A INPUT -j X", "-A X -j X", "-A X -j DROP"]
    assert find_dropping_rule(parse_firewall(iptables(lines)), into("tcp", 8301))
