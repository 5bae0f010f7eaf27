"""Faults of the machine itself: a full disk, a copied disk, a wrong clock, a broken network.

A file that a script changes is first copied to /root, and copied back by the one that undoes it.
"""

from __future__ import annotations

from nodeagent.core import paths
from tests.lab.faults.named import Act, Fault, follow_advice
from tests.lab.rig.lab import Machine

CARD = "host0"  # the machine's network interface
#: A program for Python that takes a port and answers nothing.
LISTEN = "import socket,time; s=socket.create_server(('{address}',{port})); time.sleep(3600)"
CERTIFICATE = "/var/lib/nodeagent/consul/config/ca.pem"


def sh(script: str) -> Act:
    """Run a shell script; raises `LabError` if it fails."""
    return lambda machine: machine.sh(script)


STOP_CONSUL = "systemctl stop nodeagent-consul.service"
START_CONSUL = "systemctl start nodeagent-consul.service"


def take_port(port: int, address: str) -> Act:
    """Have another program take a port that Consul needs, before Consul starts."""
    program = LISTEN.format(address=address, port=port)

    def act(machine: Machine) -> None:
        machine.sh(STOP_CONSUL)
        machine.sh(f'systemd-run -q --unit=foreign python3 -c "{program}"; {START_CONSUL} || :')

    return act


FILL = "mount -o remount,size=16m /run && head -c 64m /dev/zero > /run/ballast || :"
#: Puts a CA's certificate that begins in 2040 in place of Consul's.
NOT_YET = f"""
cp -p {CERTIFICATE} /root/ca.pem
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=later \
    -not_before 20400101000000Z -not_after 20410101000000Z -keyout /dev/null -out {CERTIFICATE}
"""
RULE = "-p tcp -m multiport --dports 8301,2377 -j DROP"
HOLD = "cp -p /etc/machine-id /root/machine-id"
DANGLE = "cp -Pp /etc/resolv.conf /root/resolv.conf; ln -sfn /run/gone/resolv.conf /etc/resolv.conf"
SERVER = "10.10.99.53"  # nobody is there


def delete_open_log(machine: Machine) -> None:
    """Fill /run with a log that is deleted while its program has it open."""
    machine.sh(
        "systemd-run -q --unit=writer -p Type=exec -p StandardOutput=append:/run/ballast sleep 999"
    )
    machine.sh(f"{FILL}; rm /run/ballast")


def free_open_log(machine: Machine) -> None:
    """The advice frees the space, and the program runs on."""
    try:
        follow_advice(machine, "host.disk.space")
        machine.sh("head -c 4m /dev/zero > /run/ballast && systemctl is-active writer")
    finally:
        machine.sh("rm -f /run/ballast; mount -o remount,size=20% /run; systemctl stop writer")


def open_legacy_tables(machine: Machine) -> None:
    """As advised, which has to do."""
    follow_advice(machine, "host.net.firewall")
    machine.sh("nodeagent diagnose --only host.net.firewall; iptables-legacy -F INPUT")


def drop_servers_answers(ports: str) -> Act:
    """In the network, as a provider's firewall does; the machine's own is host.net.firewall's."""

    def act(machine: Machine) -> None:
        rule = f"ip saddr 10.10.6.11 ip daddr {machine.address} tcp sport {ports} drop"
        chain = f"chain wall {{ type filter hook forward priority 0; {rule}; }};"
        machine.lab.run("nft", f"table bridge provider {{ {chain} }}")

    return act


def pass_servers_answers(machine: Machine) -> None:
    machine.lab.run("nft", "delete table bridge provider")


FAULTS = (
    Fault(
        "disk-full",
        sh(FILL),
        "host.limits",
        "/run is full",
        sh("rm -f /run/ballast; mount -o remount,size=20% /run"),
        naive=("unit.docker", "consul.http"),
    ),
    Fault(
        "disk-full-of-a-deleted-log",
        delete_open_log,
        "host.disk.space",
        "holds a deleted file",
        free_open_log,
    ),
    Fault(
        "inodes-used-up",
        sh(
            "mount -o remount,nr_inodes=2000 /run; mkdir /run/many; "
            "cd /run/many && touch $(seq 1 2000) 2>/dev/null || :"
        ),
        "host.limits",
        "/run has reached its limit of files",
        sh("rm -r /run/many; mount -o remount,nr_inodes=819200 /run"),
        naive=("host.disk.space",),
    ),
    Fault(
        "journal-read-only",
        sh("mount -t tmpfs -o ro tmpfs /var/log/journal"),
        "host.disk.readonly",
        "/var/log/journal is mounted read-only",
        sh("umount /var/log/journal"),
    ),
    Fault(
        "certificate-not-yet-valid",
        sh(NOT_YET),
        "host.clock.skew",
        "ca.pem is not valid before 2040-01-01",
        sh(f"mv /root/ca.pem {CERTIFICATE}"),
        naive=("consul.tls",),
    ),
    Fault(
        "clock-behind-its-files",
        sh("touch -d '+3 hours' /run/nodeagent/lock"),
        "host.clock.skew",
        " h behind: /run/nodeagent/lock",
        sh("touch /run/nodeagent/lock"),
    ),
    Fault(
        "machine-id-emptied",
        sh(f"{HOLD}; : > /etc/machine-id"),
        "host.identity.machineid",
        "/etc/machine-id is empty",
        sh("cat /root/machine-id > /etc/machine-id"),
    ),
    Fault(
        "machine-id-changed",
        sh(f"{HOLD}; head -c16 /dev/urandom | od -An -tx1 | tr -d ' \\n' > /etc/machine-id"),
        "host.identity.machineid",
        "/etc/machine-id was changed",
        sh("cat /root/machine-id > /etc/machine-id"),
    ),
    Fault(
        "disk-copied",
        sh(
            f"{HOLD}; cp -p /var/lib/nodeagent/identity.json /root/; "
            'sed -i \'s/"machine_id": "..../&/; s/"machine_id": "[0-9a-f]*/'
            '"machine_id": "00000000000000000000000000000001/; s/"instance": "[^"]*/'
            '"instance": "/\' /var/lib/nodeagent/identity.json'
        ),
        "host.identity.machineid",
        "this disk came from another machine",
        sh("mv /root/identity.json /var/lib/nodeagent/"),
        naive=("consul.nodeid",),
    ),
    Fault(
        "hostname-changed",
        sh("hostname elsewhere"),
        "host.identity.hostname",
        "it is elsewhere",
    ),
    Fault(
        "hostname-no-node-can-have",
        sh("hostname localhost"),
        "host.identity.hostname",
        "'localhost' cannot name a node",
    ),
    Fault(
        "foreign-on-8500",
        take_port(8500, "127.0.0.1"),
        "host.net.ports",
        "has port 8500 of 127.0.0.1, which consul needs",
        naive=("consul.http", "unit.systemengine"),
    ),
    Fault(
        "foreign-on-8300",
        take_port(8300, "0.0.0.0"),
        "host.net.ports",
        "has port 8300 of 0.0.0.0, which consul needs",
        naive=("consul.http", "unit.systemengine"),
    ),
    Fault(
        "address-taken-off",
        sh(f"ip addr flush dev {CARD} scope global"),
        "host.net.address",
        ": no interface has it",
        naive=("consul.bind", "consul.http"),
    ),
    Fault(
        "interface-down",
        sh(f"ip link set {CARD} down"),
        "host.net.address",
        f"{CARD} is down",
        naive=("host.net.peers", "host.dns"),
    ),
    Fault(
        "firewall-drops-8301-2377",
        sh(f"iptables -I INPUT ! -i lo {RULE}"),
        "host.net.firewall",
        "drops tcp 8301",
        sh(f"iptables -D INPUT ! -i lo {RULE}"),
        naive=("host.net.peers", "consul.members"),
    ),
    Fault(
        "firewall-drops-what-is-sent",
        sh("iptables -I OUTPUT -p udp --dport 8301 -j DROP"),
        "host.net.firewall",
        "drops udp 8301 to",
        sh("iptables -D OUTPUT -p udp --dport 8301 -j DROP"),
        on="worker",
    ),
    Fault(
        "firewall-policy",
        sh(
            "iptables -A INPUT -i lo -j ACCEPT; "
            "iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; "
            "iptables -A INPUT -p tcp --dport 22 -j ACCEPT; iptables -P INPUT DROP"
        ),
        "host.net.firewall",
        "drops tcp 8301, udp 8301, tcp 7946",
        sh("iptables -P INPUT ACCEPT; iptables -F INPUT"),
    ),
    Fault(
        "firewall-in-the-legacy-tables",
        sh(f"iptables-legacy -I INPUT ! -i lo {RULE}"),
        "host.net.firewall",
        "drops tcp 8301",
        open_legacy_tables,
    ),
    Fault(
        "ip-forward-off",
        sh("sysctl -qw net.ipv4.ip_forward=0"),
        "host.sysctl",
        "ip_forward is 0",
    ),
    Fault(
        "resolv-conf-dangling",
        sh(DANGLE),
        "host.dns",
        "is a link that leads nowhere",
        sh("cp -Pfp /root/resolv.conf /etc/resolv.conf"),
    ),
    Fault(
        "resolver-dead",
        # With a baseline, which only an older node has, use.names would say it.
        sh(f"rm -f {paths.SNAPSHOTS}; resolvectl dns {CARD} {SERVER}"),
        "host.dns",
        f"the name server {SERVER}",
        sh(f"resolvectl revert {CARD}; networkctl reconfigure {CARD} || :"),
    ),
    Fault(
        "domain-not-routed",
        sh("resolvectl domain nodeagent0 ''"),
        "host.dns",
        "has no routing domain consul",
        sh("systemctl restart nodeagent-dns.service"),
    ),
    Fault(
        "mtu-1400",
        sh(f"ip link set {CARD} mtu 1400"),
        "host.net.mtu",
        "1400 bytes, and overlay networks send 1500",
        sh(f"ip link set {CARD} mtu 1500"),
    ),
    Fault(
        "route-overlaps-docker",
        sh("ip link add vpn0 type bridge; ip addr add 172.17.9.1/24 dev vpn0; ip link set vpn0 up"),
        "host.net.route",
        "overlaps the route 172.17.9.0/24 of vpn0",
        sh("ip link del vpn0"),
    ),
    Fault(
        "route-forbidden",
        sh("ip route add unreachable 10.10.6.11/32"),
        "host.net.route",
        "a route rejects traffic to 10.10.6.11",
        sh("ip route del unreachable 10.10.6.11/32"),
        naive=("host.net.peers", "consul.members"),
        on="worker",
    ),
    Fault(
        "server-filtered",
        drop_servers_answers("8300"),
        "host.net.peers",
        "no server gives an answer on port 8300",
        pass_servers_answers,
        on="worker",
    ),
    Fault(
        "cut-off",
        drop_servers_answers("2000-9000"),
        "host.net.peers",
        "this node is cut off",
        pass_servers_answers,
        naive=("consul.http", "consul.members"),
        on="worker",
    ),
)
