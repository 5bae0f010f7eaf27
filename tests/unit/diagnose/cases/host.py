"""Machines that are full, cloned, off the network or out of step."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from nodeagent.core import paths
from tests.unit.diagnose.cases import NOW, Case
from tests.unit.diagnose.cases.units import FAILED, step, unit, with_

Change = Callable[[Any], Any]
MISSING = {"is_container": False, "is_modular": True, "has_modules": True, "refused": {}}


def at(*keys: str, **values: Any) -> Change:
    """Change values of the object at this path of keys in a source's facts."""

    def change(facts: Any) -> Any:
        changed = copy.deepcopy(facts)
        target = changed
        for key in keys:
            target = target[key]
        target.update(values)
        return changed

    return change


def paused_at(name: str, state: str, message: str, **about: str) -> dict[str, Any]:
    """What a step says of a node whose agent is paused."""
    return {"steps": [step(name, state, message) | about], "agent": with_(is_paused=True)}


LOG = "/var/lib/docker/containers/a1/a1-json.log"
_FULL = {"size_bytes": 9 << 30, "free_bytes": 0, "files": 0, "free_files": 0, "is_read_only": False}
FULL_OF_LOGS = {"host.disks": at("places", **{"/var/lib/docker/containers": _FULL})}


def deleted(**values: Any) -> dict[str, Any]:
    """The Engine's disk is full, with a container's log that was deleted."""
    file = {
        "path": LOG,
        "size_bytes": 3 << 30,
        "disk_bytes": 9 << 30,
        "inode": 12,
        "pid": 707,
        "program": "dockerd",
        "descriptor": "/proc/707/fd/31",
        "is_log": True,
    }
    full = disk("/var/lib/docker", size_bytes=9 << 30, free_bytes=0)
    return {**full, "host.deleted": [{**file, **values}]}


def underlay_mtu_option(mtu: int) -> dict[str, Any]:
    """The Engine's option with which its overlay networks suit a network of this MTU."""
    return {"default-network-opts": {"overlay": {"com.docker.network.driver.mtu": str(mtu)}}}


def disk(name: str, **values: Any) -> dict[str, Any]:
    return {"host.disks": at("places", name, **values)}


def modules(*missing: str, **values: Any) -> Change:
    states = dict.fromkeys(("overlay", "vxlan", "bridge", "br_netfilter", "veth"), "loaded")
    return with_(
        **{**MISSING, "modules": {**states, **dict.fromkeys(missing, "missing")}, **values}
    )


def listens(port: int, program: str, address: str = "0.0.0.0", where: str = "") -> dict[str, Any]:
    """Another program on a port, instead of its usual listener."""
    listener = {
        "protocol": "tcp",
        "address": address,
        "port": port,
        "pid": 4711,
        "program": program,
    }
    return {
        "net.ports": lambda found: [
            *(each for each in found if each["port"] != port),
            {**listener, "unit": where},
        ]
    }


def dropped(*ports: str, **values: Any) -> dict[str, Any]:
    """What a copy of the firewall drops; tests/contract/test_firewall.py has the real kernel."""
    fix = ["iptables -I INPUT -s 10.10.6.21 -p tcp -m multiport --dports 8301 -j ACCEPT"]
    usual = {"direction": "from", "peer": "10.10.6.21", "is_peer_known": True, "tables": []}
    rules = ["iptables -P INPUT DROP"]
    entry = {**usual, "ports": ports, "rules": rules, "fix": fix, **values}
    return {"net.dropped": {"dropped": [entry]}}


def asked(address: str, **answers: Any) -> Change:
    """What a server answers, by `p8301="timeout"`."""
    said = {name[1:]: answer for name, answer in answers.items()}

    def change(found: dict[str, Any]) -> dict[str, Any]:
        servers = list(dict.fromkeys([*found["servers"], address]))
        asked = {**found["asked"], address: said}
        return {**found, "servers": servers, "asked": asked}

    return change


def route(card: str, network: str, **values: Any) -> dict[str, Any]:
    entry = {"card": card, "network": network, "metric": 0}
    return {**entry, "is_refused": False, **values}


def killed(program: str, **values: Any) -> Change:
    """A program that the kernel killed a minute ago for lack of memory."""
    kill = {"program": program, "unit": "", "is_machine": True, "at": NOW - 60, **values}
    return with_(killed=[kill], oom_kills=1)


SILENT: dict[str, Any] = {"p8300": "timeout", "p8301": "timeout", "p2377": "timeout"}
DEAD = {"10.10.0.1": "timeout"}

CASES = (
    Case(
        "ipset", "host.net.firewall", "cannot be copied", {"net.dropped": {"error": "no such set"}}
    ),
    Case(
        "images-away",
        "host.disk.mounted",
        "not mounted: /dev/sdb at /data",
        {
            "host.disks": at(not_mounted=[{"place": "/data", "disk": "/dev/sdb"}]),
            "engine.info": at(driver="overlayfs"),
        },
    ),
    Case(
        "program-gone",
        "host.packages",
        "/usr/sbin/runc is not there: it belongs to the package runc",
        {"packages": {"missing": {"runc": ["/usr/sbin/runc"]}, "unfinished": []}},
    ),
    Case(
        "half-installed",
        "host.packages",
        "the installation of packages was interrupted: docker.io",
        {"packages": {"missing": {}, "unfinished": ["docker.io"]}},
    ),
    Case("root", "host.disk.readonly", "/ is mounted read-only", disk("/", is_read_only=True)),
    Case(
        "full",
        "host.disk.space",
        "is full: 100 MiB of",
        disk("/var/lib/docker", free_bytes=100 << 20),
    ),
    Case(
        "nearly",
        "host.disk.space",
        "nearly full: 5.0 GiB",
        disk("/var/lib/docker", free_bytes=5 << 30),
    ),
    Case(
        "full-and-engine-down",
        "host.disk.space",
        "the disk of /run is full",
        {
            **disk("/run", free_bytes=1000),
            "units": unit("docker.service", **FAILED),
            "units.logs": {"docker.service": ["no space left on device"]},
        },
    ),
    Case(
        "deleted-log",
        "host.disk.space",
        "dockerd (pid 707) holds a deleted file of 3.0 GiB open",
        deleted(),
    ),
    Case(
        "container-log",
        "host.disk.space",
        "is full: the log of container mail has 8.0 GiB",
        {**FULL_OF_LOGS, "engine.logs": [{"path": LOG, "size_bytes": 8 << 30, "name": "mail"}]},
    ),
    Case("deleted-data", "host.disk.space", "holds a deleted file", deleted(is_log=False)),
    Case("deleted-elsewhere", "host.disk.space", "is full: 0 Bytes", deleted(disk_bytes=5 << 30)),
    Case("deleted-and-small", "host.disk.space", "is full: 0 Bytes of", deleted(size_bytes=4096)),
    Case("none", "host.disk.inodes", "0 of 16777216", disk("/var/lib/docker", free_files=0)),
    Case(
        "engine",
        "host.mem.oom",
        "killed dockerd (docker.service)",
        {
            "host.memory": killed("dockerd", unit="docker.service"),
            "units": unit("docker.service", **{**FAILED, "Result": "oom-kill"}),
            "units.logs": {},
        },
    ),
    Case(
        "foreign",
        "host.mem.oom",
        "killed stress",
        {"host.memory": killed("stress"), "clock": with_(now=NOW)},
    ),
    Case(
        "in-a-container",
        "host.mem.oom",
        "killed consul on",
        {"host.memory": killed("consul"), "clock": with_(now=NOW)},
    ),
    Case("short", "host.mem.oom", "nearly used up", {"host.memory": with_(available_kib=90_000)}),
    Case("behind", "host.clock.skew", "3 h behind", {"host.clock": with_(their_lead_s=10_800)}),
    Case("ahead", "host.clock.skew", "ahead of", {"host.clock": with_(their_lead_s=-90)}),
    Case(
        "early-certificate",
        "host.clock.skew",
        "ca.pem is not valid before 2033-05-18",
        {"host.clock": with_(certificates=[{"path": "/x/ca.pem", "not_before": 2e9}])},
    ),
    Case(
        "before-its-files",
        "host.clock.skew",
        "behind: /var/log/journal/x/system.journal",
        {"host.clock": with_(newest=[2e9, "/var/log/journal/x/system.journal"])},
    ),
    Case(
        "nobody",
        "host.clock.sync",
        "no time service runs",
        {"host.kernel": modules(), "clock": with_(is_synced=False, uptime_s=5000.0)},
    ),
    Case(
        "emptied",
        "host.identity.machineid",
        "/etc/machine-id is empty",
        {"host.identity": with_(machine_id="")},
    ),
    Case(
        "garbled",
        "host.identity.machineid",
        "/etc/machine-id holds no id",
        {"host.identity": with_(machine_id="zzz")},
    ),
    Case(
        "cloned",
        "host.identity.machineid",
        "came from another machine",
        {"host.identity": with_(machine_id="f" * 32, instance="")},
    ),
    Case(
        "changed",
        "host.identity.machineid",
        "was changed",
        {"host.identity": with_(machine_id="f" * 32)},
    ),
    Case("localhost", "host.identity.hostname", "cannot name a node", {"host.name": "localhost"}),
    Case("renamed", "host.identity.hostname", "was changed: it is other", {"host.name": "other"}),
    Case(
        "next-boot",
        "host.identity.hostname",
        "for the next boot",
        {"host.identity": with_(hostname="other")},
    ),
    Case(
        "upgraded",
        "host.kernel.modules",
        "upgraded without a reboot",
        {"host.kernel": modules("vxlan", has_modules=False)},
    ),
    Case(
        "blacklisted",
        "host.kernel.modules",
        "`blacklist vxlan`",
        {
            "host.kernel": modules(
                "vxlan", refused={"vxlan": ["/etc/modprobe.d/x.conf", "blacklist vxlan"]}
            )
        },
    ),
    Case(
        "not-built",
        "host.kernel.modules",
        "has no module overlay",
        {"host.kernel": modules("overlay")},
    ),
    Case("none", "host.cgroup", "no cgroups are mounted", {"host.kernel": with_(cgroups=0)}),
    Case(
        "memory",
        "host.cgroup",
        "memory accounting is off",
        {
            "clock": with_(is_synced=True),
            "host.kernel": modules(),
            "steps": [
                step(
                    "kernel",
                    "done",
                    "memory accounting is off (cgroup v2) until the next reboot",
                    "memory-accounting-off",
                )
            ],
        },
    ),
    Case(
        "swap",
        "host.cgroup",
        "swap accounting is off",
        {
            "steps": [
                step(
                    "kernel",
                    "done",
                    "swap accounting is off (cgroup v1) and cannot be turned on",
                    "swap-accounting-off",
                )
            ]
        },
    ),
    Case("forward", "host.sysctl", "ip_forward is 0", {"host.settings": with_(ip_forward=0)}),
    Case("bridge", "host.sysctl", "bridge-nf", {"host.settings": with_(bridge_iptables=0)}),
    Case(
        "gone",
        "host.net.address",
        "lost its cluster address 10.10.6.11: no interface has it",
        {
            "net.cards": with_(
                address="",
                problem="address 10.10.0.0/16 matches none of this machine's: x",
                cards={"host0": {"addresses": [], "is_up": True, "state": "up", "mtu": 1500}},
            )
        },
    ),
    Case(
        "down",
        "host.net.address",
        "host0, the interface of 10.10.6.11, is down",
        {"net.cards": at("cards", "host0", is_up=False, state="down")},
    ),
    Case(
        "two-would-do",
        "host.net.address",
        "address 10.10.0.0/16 matches 2 addresses here",
        {
            "net.cards": with_(
                address="",
                problem="address 10.10.0.0/16 matches 2 addresses here: 10.10.6.11 (host0), "
                "10.10.64.2 (eth1)",
            )
        },
    ),
    Case(
        "two-would-do-at-first",
        "host.net.address",
        "address eth1 matches 2 addresses here",
        {
            "net.cards": with_(address="", problem="address eth1 matches 2 addresses here: x"),
            "identity": with_(address=""),
        },
    ),
    Case(
        "the-spec-names-none-of-them",
        "host.net.address",
        "address 10.10.0.99 matches none of this machine's",
        {
            "net.cards": with_(
                address="", problem="address 10.10.0.99 matches none of this machine's: x"
            )
        },
    ),
    Case(
        "moved",
        "host.net.address",
        "joined as 10.10.6.99",
        {"identity": with_(address="10.10.6.99")},
    ),
    Case(
        "narrow-switch",
        "host.net.size",
        "drops packets of 9000 bytes to 10.10.6.12: the largest that arrives has 1500",
        {
            "net.narrow_paths": [
                {"peer": "10.10.6.12", "full_bytes": 9000, "largest_bytes": 1500, "interface": "a"}
            ]
        },
    ),
    Case("small", "host.net.mtu", "1400 bytes", {"net.cards": at("cards", "host0", mtu=1400)}),
    Case(
        "and-packets-are-lost",
        "host.net.mtu",
        "1400 bytes",
        {
            "net.cards": at("cards", "host0", mtu=1400),
            "swarm.overlay": {
                "nodes": [{"node": "10.10.0.21", "address": "10.0.0.3", "mtu": 1450, "most": 1350}],
                "left_out": 0,
            },
        },
    ),
    Case(
        "smaller-than-configured",
        "host.net.mtu",
        "1400 bytes, and overlay networks send 1450",
        {
            "net.cards": at("cards", "host0", mtu=1400),
            "engine.file": at("options", **underlay_mtu_option(1450)),
        },
    ),
    Case(
        "no-route",
        "host.net.route",
        "no route to 10.10.6.12",
        {
            "net.routes": with_(routes=[]),
            "net.peers": asked("10.10.6.12", p8301="unreachable"),
        },
    ),
    Case(
        "blackhole",
        "host.net.route",
        "a route rejects traffic to 10.10.6.12",
        {
            "net.routes": with_(routes=[route("*", "10.10.6.12/32", is_refused=True)]),
            "net.peers": asked("10.10.6.12", p8301="unreachable"),
        },
    ),
    Case(
        "into-docker",
        "host.net.route",
        "leads into Docker's network docker0",
        {
            "net.routes": with_(routes=[route("docker0", "10.10.6.0/24")]),
            "net.peers": asked("10.10.6.12", **SILENT),
        },
    ),
    Case(
        "overlap",
        "host.net.route",
        "overlaps the route 172.17.5.0/24 of eth1",
        {
            "net.routes": with_(
                routes=[route("docker0", "172.17.0.0/16"), route("eth1", "172.17.5.0/24")]
            )
        },
    ),
    Case(
        "resolver",
        "host.net.route",
        "the name server 10.0.0.2 lies within Docker's network ingress",
        {
            "net.dns": with_(answers={"10.0.0.2": "answers"}),
            "net.routes": with_(overlays={"10.0.0.0/24": "ingress"}),
        },
    ),
    Case(
        "foreign",
        "host.net.ports",
        "nginx (pid 4711, nginx.service) has port 8500",
        listens(8500, "nginx", where="nginx.service"),
    ),
    Case(
        "another-consul",
        "host.net.ports",
        "consul (pid 4711, consul.service)",
        listens(8300, "consul", where="consul.service"),
    ),
    Case("dns", "host.net.ports", "dnsmasq (pid 4711) has port 53", listens(53, "dnsmasq")),
    Case(
        "open",
        "host.net.ports",
        "port 2375 of dockerd is open to everybody",
        listens(2375, "dockerd"),
    ),
    Case(
        "unfiltered",
        "host.net.exposure",
        "ports are unfiltered on the public address 192.0.2.11",
        {"net.exposure": {"open_at": "192.0.2.11", "open_ports": ["udp 4789"], "can_close": True}},
    ),
    Case(
        "plain-text",
        "host.net.exposure",
        "traffic leaves 192.0.2.11 unencrypted",
        {"net.exposure": {"plain_text_at": "192.0.2.11", "can_encrypt": True}},
    ),
    Case("rule", "host.net.firewall", "drops tcp 8301 from 10.10.6.21", dropped("tcp 8301")),
    Case(
        "containers",
        "host.net.firewall",
        "drops containers' DNS queries",
        dropped("udp 53", direction="dns", fix=["ufw prepend allow to 169.254.53.53 port 53"]),
    ),
    Case(
        "nftables",
        "host.net.firewall",
        "udp 8301, tcp 2377 to 10.10.6.21",
        dropped(
            *("udp 8301", "tcp 2377"),
            direction="to",
            rules=[],
            tables=["inet filter"],
            fix=["nft insert rule inet filter output 'ip daddr { 10.10.6.21 } accept'"],
        ),
    ),
    Case(
        "off",
        "host.net.peers",
        "the server 10.10.6.12 answers on no port: off",
        {"net.peers": asked("10.10.6.12", **SILENT)},
    ),
    Case(
        "moved-server",
        "host.net.peers",
        "join names 10.10.6.12, where no server of this cluster is",
        {
            "net.peers": asked("10.10.6.12", **SILENT),
            "spec": with_(join=["10.10.6.11", "10.10.6.12"]),
        },
    ),
    Case(
        "refused",
        "host.net.peers",
        "Consul is down there",
        {"net.peers": asked("10.10.6.12", p8301="refused", p8300="refused", p2377="connected")},
    ),
    Case(
        "filtered",
        "host.net.peers",
        "no server gives an answer on port 8300",
        {"net.peers": asked("10.10.6.12", p8301="connected", p8300="timeout")},
    ),
    Case(
        "one-filtered",
        "host.net.peers",
        "the server 10.10.6.12 gives no answer on port 8300: filtered",
        {"net.peers": asked("10.10.6.12", p8301="connected", p8300="timeout")},
        role="worker",
    ),
    Case(
        "cut-off",
        "host.net.peers",
        "no server of its cluster answers (10.10.6.11)",
        {"net.peers": asked("10.10.6.11", **SILENT)},
        role="worker",
    ),
    Case(
        "dangling",
        "host.dns",
        "is a link that leads nowhere",
        {"net.dns": with_(has_file=False, servers=[], is_dangling=True, is_resolved=False)},
    ),
    Case("empty", "host.dns", "names no server", {"net.dns": with_(servers=[])}),
    Case("dead", "host.dns", "10.10.0.1 gives no answer", {"net.dns": with_(answers=DEAD)}),
    Case(
        "one-dead",
        "host.dns",
        "makes every lookup slow",
        {"net.dns": with_(answers={**DEAD, "10.10.0.2": "answers"})},
    ),
    Case(
        "home",
        "host.dns",
        "169.254.53.53 is gone",
        paused_at(
            "dns",
            "due",
            "restart nodeagent-dns.service: 169.254.53.53 is gone",
            subject=str(paths.UNITS / paths.DNS_UNIT),
        ),
    ),
    Case(
        "not-routed",
        "host.dns",
        "has no routing domain consul",
        paused_at(
            "dns",
            "due",
            "restart nodeagent-dns.service: systemd-resolved.service has no routing domain consul",
            subject=str(paths.UNITS / paths.DNS_UNIT),
        ),
    ),
    Case(
        "order",
        "host.dns",
        "write /etc/resolv.conf",
        paused_at("dns", "due", "write /etc/resolv.conf", subject="/etc/resolv.conf"),
    ),
    Case(
        "database-cut-off",
        "host.databases",
        "local-kv.db is cut off: 4096 bytes are missing",
        {
            "databases": {
                "troubles": {
                    "/var/lib/docker/network/files/local-kv.db": "is cut off: 4096 bytes are "
                    "missing"
                },
                "has_snapshots": False,
            }
        },
    ),
)
