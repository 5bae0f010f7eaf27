"""A server and a worker with an owner's things on them, and changes that break those things."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nodeagent.core import paths
from tests.contract.test_apt import sign
from tests.lab.clusters import cluster
from tests.lab.faults.named.engine import load
from tests.lab.observers.diagnosis import finding_with, record_baseline, wait_healthy
from tests.lab.rig.images import BOX_IMAGE
from tests.lab.rig.lab import GATEWAY, Machine
from tests.lab.standins import repositories

NAME = "packages.example.org"
KEYRING = "/usr/share/keyrings/owners.gpg"
HOOK = "/etc/apt/apt.conf.d/80mine"
RESOLVED_FILE = "/etc/systemd/resolved.conf.d/mine.conf"
RESTART_RESOLVED = "systemctl reset-failed systemd-resolved; systemctl restart systemd-resolved"
CONTAINERD_FILE = "/etc/containerd/config.toml"
CONTAINERS = "/var/lib/docker/containers"
SERVE = f"{BOX_IMAGE} httpd -f -h /www"
FURNISH = f"""
systemctl stop docker.socket docker; mount -t tmpfs -o size=32m tmpfs {CONTAINERS}
systemctl start docker.socket docker; systemctl restart {paths.AGENT_UNIT}
mkdir -p /srv/data; mount -t tmpfs -o size=4m tmpfs /srv/data
echo mine >/srv/data/index.html
docker run -d --name web --restart unless-stopped -p 8080:80 -v /srv/data:/www {SERVE}
"""
PINNED = (
    "docker service create --quiet --name pinned --endpoint-mode dnsrr --stop-grace-period 1s "
    f"--constraint node.role==worker {BOX_IMAGE} sleep 99999"
)


def follow(machine: Machine, finding: dict[str, Any]) -> None:
    for _ in range(2):
        for command in finding["fix"]:
            machine.sh(command, check=False, timeout_s=120)
    wait_healthy(machine, 120)
    assert machine.sh("curl -sf localhost:8080") == "mine"


@dataclass(frozen=True)
class BreakingChange:
    name: str
    make: str
    check: str
    words: tuple[str, ...]
    undo: str = "true"  # what the owner does about the named change, before following the fix
    before_snapshot: str = "true"  # what does no harm until `make`
    while_healthy: str = "true"  # what the node has had before, and was healthy with


def resolved_with(setting: str) -> str:
    return f"printf '[Resolve]\\n{setting}\\n' >{RESOLVED_FILE}; {RESTART_RESOLVED}"


OLD_CONTAINERD = """
mkdir -p /etc/containerd; cat >/etc/containerd/config.toml <<END
version = 2
disabled_plugins = ["cri"]
END
"""
BREAKING_CHANGES = (
    BreakingChange(
        "systemd-20211",
        resolved_with("DNSOverTLS=yes"),
        "use.names",
        ("DNSOverTLS=yes",),
    ),
    BreakingChange(
        "dnssec-alike",
        resolved_with("DNSSEC=yes"),
        "use.names",
        ("mine.conf", "DNSSEC=yes"),
    ),
    BreakingChange(
        "dead-name-server",
        "resolvectl dns host0 10.10.99.53",
        "use.names",
        ("the name server 10.10.99.53 gives no answer",),
        undo="resolvectl revert host0; networkctl reconfigure host0 || :",
    ),
    BreakingChange(
        "consul-345", "nodeagent consul maint -enable", "use.aside", ("maintenance since 20",)
    ),
    BreakingChange(
        "nri-elasticsearch-72",
        f"mount -o remount,bind,noexec {paths.STATE}; systemctl restart {paths.CONSUL_UNIT} || :",
        "unit.consul",
        (f"mount {paths.STATE}", "noexec"),
        undo=f"mount -o remount,bind,rw,exec {paths.STATE}",
        while_healthy=f"mount --rbind {paths.STATE} {paths.STATE}",
    ),
    BreakingChange(
        "containerd-10905",
        "systemctl restart containerd || :",
        "unit.containerd",
        ("/etc/containerd/config.toml", "disabled_plugins"),
        undo=f"mv /root/config.toml {CONTAINERD_FILE} || rm {CONTAINERD_FILE}; "
        "systemctl reset-failed containerd; systemctl restart containerd",
        before_snapshot=OLD_CONTAINERD,
        while_healthy=f"cp -a {CONTAINERD_FILE} /root/config.toml || :",
    ),
    BreakingChange(
        "a-rule-that-only-others-meet",
        "iptables -I DOCKER-USER -i host0 -p tcp --dport 80 -j DROP",
        "use.ports",
        ("port 8080 of container web", "DOCKER-USER -i host0"),
        undo="iptables -D DOCKER-USER -i host0 -p tcp --dport 80 -j DROP",
    ),
    BreakingChange(
        "a-routing-rule-that-only-others-meet",
        "ip rule add iif host0 to 172.17.0.0/16 prohibit",
        "use.ports",
        ("port 8080 of container web", "iif host0", "prohibit"),
        undo="ip rule del iif host0 to 172.17.0.0/16 prohibit",
    ),
    BreakingChange(
        "a-disk-that-is-read-only",
        "mount -o remount,ro /srv/data",
        "use.disks",
        ("Read-only file system", "mount /srv/data"),
        undo="mount -o remount,rw /srv/data",
    ),
    BreakingChange(
        "a-part-of-the-engines-data-that-is-read-only",
        "mount -o bind,ro /var/lib/docker/image /var/lib/docker/image",
        "use.disks",
        ("Read-only file system", "mount /var/lib/docker/image"),
        undo="umount --lazy /var/lib/docker/image",
    ),
    BreakingChange(
        "no-port-to-connect-from",
        "sysctl -qw 'net.ipv4.ip_local_port_range=8301 8301'",
        "host.net.peers",
        ("ip_local_port_range",),
        undo='sysctl -qw "net.ipv4.ip_local_port_range=$(cat /root/ports)"',
        while_healthy="sysctl -n net.ipv4.ip_local_port_range >/root/ports",
    ),
    BreakingChange(
        "a-source-that-is-not-there",
        "sed -i s/:8000/:9/ /etc/apt/sources.list",
        "use.packages",
        ("Failed to fetch", "/etc/apt/sources.list was edited"),
    ),
    BreakingChange(
        "a-hook-that-fails",
        f"""echo 'APT::Update::Pre-Invoke {{"/usr/local/bin/gone";}};' >{HOOK}""",
        "use.packages",
        (f"a hook in {HOOK} fails", "/usr/local/bin/gone: not found"),
    ),
    BreakingChange(
        "names-that-only-containers-miss",
        "iptables -t raw -I PREROUTING -i docker0 -p udp --dport 53 -j DROP",
        "host.net.firewall",
        ("drops containers' DNS queries", "PREROUTING -i docker0"),
        undo="iptables -t raw -D PREROUTING -i docker0 -p udp --dport 53 -j DROP",
    ),
    BreakingChange(
        "stopped-by-hand", "docker stop -t 0 web", "use.aside", ("web was stopped by hand",)
    ),
)


#: Those that the gate tries. The campaign `diagnose_changes` has all others.
IN_THE_GATE = ("a-rule-that-only-others-meet",)


def furnish(pair: list[Machine], source: Path) -> None:
    """Give both a container, a service, a signed source of packages, and updates."""
    lab = pair[0].lab
    url = repositories.publish(lab, source, "Debian", "1")
    sign(source / "Debian", source / "keys.gpg", "never")
    os.utime(source / "Debian/InRelease", (1, 1))  # apt takes only a later file for another one
    lab.dns(a={NAME: [GATEWAY]})
    for machine in pair:
        line = f"deb [signed-by={KEYRING}] {url.replace(GATEWAY, NAME)} ./\n"
        machine.write("/etc/apt/sources.list", line)
        cluster.inside(machine, KEYRING).write_bytes((source / "keys.gpg").read_bytes())
        cluster.edit_spec(machine, updates={"window": "never", "packages": ["security"]})
        load(machine)
        machine.sh(FURNISH, timeout_s=120)
    cluster.wait_ready(pair)
    pair[0].sh(PINNED, timeout_s=120)


def assert_named_and_undo(worker: Machine, change: BreakingChange) -> None:
    worker.sh(change.while_healthy)
    record_baseline(worker)
    worker.sh(change.before_snapshot)
    worker.sh(
        "nodeagent record-baseline; sysctl -qw net.core.somaxconn=$(($(date +%s) % 999 + 4097))"
    )
    worker.sh(change.make, timeout_s=120)
    finding = finding_with(worker, change.check, *change.words)
    worker.sh(change.undo, timeout_s=120)
    follow(worker, finding)
