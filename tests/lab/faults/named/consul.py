"""Faults of Consul, on one node and in a cluster of three servers.

Before a script changes files, `keep` copies them into a directory, from which `restore` restores
them.
"""

from __future__ import annotations

import time

from nodeagent.core import paths
from nodeagent.machine.pki.local_pki import LocalPki
from tests.lab.faults.named import Act, Fault
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

UNIT = paths.CONSUL_UNIT
PID = f"$(systemctl show -P MainPID {UNIT})"
CONSUL_DIR = "/var/lib/nodeagent/consul"
CONFIG = f"{CONSUL_DIR}/config/consul.json"
KEEP = "/var/lib/nodeagent/fault"  # copies of what a fault changes
KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="  # for gossip: not the cluster's
RESTART = f"systemctl restart {UNIT}"
STOP = f"systemctl stop {UNIT}"
START = f"systemctl start {UNIT}"
#: Files come back with their paths, owners and modes.
RESTORE = f"cp -a {KEEP}/. / && rm -rf {KEEP}"


def sh(*scripts: str) -> Act:
    """Run these shell scripts; one that fails raises `LabError`."""

    def act(machine: Machine) -> None:
        for script in scripts:
            machine.sh(script, timeout_s=60)

    return act


def keep(*files: str) -> str:
    """A script that copies files, for `restore`."""
    return f"mkdir -p {KEEP} && cp -a --parents {' '.join(files)} {KEEP}/"


def restore(restart: str = RESTART) -> Act:
    """Restore the files that `keep` has copied, while Consul does not run."""
    return sh(f"{STOP}; {RESTORE}; {restart}")


def edit(expression: str) -> Act:
    """Change Consul's configuration by an expression for sed(1), and restart Consul."""
    return sh(f"sed -i '{expression}' {CONFIG}; {RESTART}")


def certificate(*, begins_days_ago: float, lifetime_days: float) -> Act:
    """Give Consul a server's certificate of a CA that the cluster does not know."""

    def act(machine: Machine) -> None:
        pki = LocalPki()
        issued_at = time.time() - begins_days_ago * 86400
        seed = pki.seed()
        names = ("server.lab.consul", f"{machine.name}.server.lab.consul")
        authority = pki.authority(seed, issued_at)
        pem = pki.issue(seed, authority, names, lifetime_days * 86400, issued_at).reveal()
        machine.write(f"{CONSUL_DIR}/config/node.pem", pem, 0o600)
        machine.sh(RESTART)

    return act


def other_servers(machine: Machine) -> list[Machine]:
    """The other servers of its cluster: they have its name, with another number."""
    name = machine.name.rstrip("0123456789")
    return [
        server
        for server in machine.lab.machines().values()
        if server.name.startswith(name) and server.name != machine.name
    ]


def stop_others(count: int) -> Act:
    """Stop Consul on so many of the other servers, until this one has noticed."""

    def act(machine: Machine) -> None:
        for server in other_servers(machine)[:count]:
            server.sh(f"/usr/local/bin/nodeagent pause fault; {STOP}", timeout_s=60)
        wait_until(lambda: sees_failed(machine, count), 30, "the others to be missed")

    return act


def start_others(count: int) -> Act:
    """Undo `stop_others`."""

    def act(machine: Machine) -> None:
        for server in other_servers(machine)[:count]:
            server.sh(f"{START}; /usr/local/bin/nodeagent resume", timeout_s=60)
        wait_until(lambda: sees_failed(machine, 0), 60, "the others to be back")

    return act


def sees_failed(machine: Machine, count: int) -> bool | Waiting:
    """Whether so many members have failed in the eyes of this machine's Consul (status 4)."""
    script = (
        "curl -s -H @- 127.0.0.1:8500/v1/agent/members <<E | grep -o '\"Status\":4' | wc -l\n"
        'X-Consul-Token: $(sed -n \'s/.*"recovery": "\\(.*\\)".*/\\1/p\' '
        f"{CONSUL_DIR}/tokens.json)\nE"
    )
    failed_count = machine.sh(script, check=False).strip()
    return failed_count == str(count) or Waiting(failed_count)


def begin_alone(machine: Machine) -> None:
    """Take Consul's data from all servers of the cluster, and start Consul on this one alone."""
    for server in (*other_servers(machine), machine):
        server.sh(
            f"/usr/local/bin/nodeagent pause fault; {STOP}; mv {CONSUL_DIR}/data {KEEP}; "
            f"mkdir -p {CONSUL_DIR}/data",
            timeout_s=60,
        )
    machine.sh(START)


def end_alone(machine: Machine) -> None:
    """Undo `begin_alone`."""
    machine.sh(STOP)
    for server in (*other_servers(machine), machine):
        server.sh(f"rm -r {CONSUL_DIR}/data; mv {KEEP} {CONSUL_DIR}/data; {START}", timeout_s=60)
        server.sh("/usr/local/bin/nodeagent resume")
    wait_until(lambda: sees_failed(machine, 0), 60, "the others to be back")


def cut(machine: Machine) -> None:
    machine.cut()


def heal(machine: Machine) -> None:
    """Undo `cut`; returns when the other servers are back."""
    machine.heal()
    wait_until(lambda: sees_failed(machine, 0), 90, "the others to be back")


#: Begins a script that starts Consul with another gossip key in its keyring.
NEW_KEY = (
    f"{keep(f'{CONSUL_DIR}/data/serf', f'{CONSUL_DIR}/config/keys.json')}; {STOP}; "
    f"echo '[\"{KEY}\"]' > {CONSUL_DIR}/data/serf/local.keyring; "
)
#: A script that has another program take the port of Consul's DNS server.
TAKE_8600 = (
    "systemd-run -q --unit=fault-dns python3 -c 'import socket, time; "
    's = socket.socket(type=socket.SOCK_DGRAM); s.bind(("127.0.0.1", 8600)); time.sleep(9999)\''
)
FAULTS = (
    Fault("consul-stopped", sh(STOP), "unit.consul", "is stopped"),
    Fault(
        "consul-program-gone",
        sh(f"rm {paths.CONSUL_BINARY} {paths.CONSUL_BINARY_SOURCE}; {RESTART}"),
        "unit.consul",
        "program is not there",
    ),
    Fault(
        "consul-sigstop",
        sh(f"kill -STOP {PID}"),
        "unit.consul",
        "stopped by a signal",
        naive=("consul.quorum",),
    ),
    Fault("consul-config-comma", edit("s/^}$/,}/"), "consul.config", "is not JSON"),
    Fault(
        "consul-config-key",
        edit('s/"retry_join"/"retry_joinn"/'),
        "consul.config",
        "consul.json",
    ),
    Fault(
        "consul-config-datacenter",
        edit('s/"datacenter": "[^"]*"/"datacenter": "dc9"/'),
        "consul.config",
        "consul.json",
    ),
    Fault(
        "consul-config-bind",
        edit('s/"bind_addr": "[^"]*"/"bind_addr": "10.99.0.1"/'),
        "consul.config",
        "consul.json",
    ),
    Fault(
        "consul-config-name",
        edit('s/"node_name": "[^"]*"/"node_name": "other"/'),
        "consul.config",
        "consul.json",
    ),
    Fault(
        "consul-config-gone",
        sh(f"rm {CONFIG}; {RESTART}"),
        "consul.config",
        "is not there",
    ),
    Fault(
        "consul-gossip-keyring",
        sh(f"{NEW_KEY}{START}"),
        "consul.gossip",
        "keeps other gossip keys",
        restore(),
    ),
    Fault(
        "consul-tokens-gone",
        sh(f"rm {CONSUL_DIR}/tokens.json"),
        "consul.acl",
        "tokens.json",
        naive=("consul.members", "consul.quorum"),
    ),
    Fault(
        "consul-token-wrong",
        sh(f'sed -i \'s/"token": "......../"token": "00000000/\' {CONSUL_DIR}/tokens.json'),
        "consul.acl",
        "tokens.json",
    ),
    Fault(
        "consul-certificate-expired",
        certificate(begins_days_ago=10, lifetime_days=2),
        "consul.tls",
        "expired 8.0 days ago",
    ),
    Fault(
        "consul-certificate-other-ca",
        certificate(begins_days_ago=1, lifetime_days=30),
        "consul.tls",
        "is from another CA",
    ),
    Fault(
        "consul-certificate-empty",
        sh(f": > {CONSUL_DIR}/config/node.pem; {RESTART}"),
        "consul.tls",
        "there is none",
    ),
    Fault(
        "consul-data-read-only",
        sh(
            f"{STOP}; mount --bind {CONSUL_DIR}/data {CONSUL_DIR}/data; "
            f"mount -o remount,bind,ro {CONSUL_DIR}/data; {START}"
        ),
        "consul.disk",
        "read-only",
        sh(f"{STOP}; umount {CONSUL_DIR}/data; {START}"),
    ),
    Fault(
        "consul-raft-damaged",
        sh(
            f"{STOP}; {keep(f'{CONSUL_DIR}/data/raft/raft.db')}; dd if=/dev/zero bs=4096 count=4 "
            f"conv=notrunc of={CONSUL_DIR}/data/raft/raft.db 2>/dev/null; {START}"
        ),
        "consul.disk",
        "raft database or snapshot is damaged",
        restore(),
    ),
    Fault(
        "consul-dns-port-taken",
        sh(f"{STOP}; {TAKE_8600}; {START}"),
        "host.net.ports",
        "has port 8600 of 127.0.0.1, which consul needs",
    ),
    Fault(
        "consul-quorum-lost",
        stop_others(2),
        "consul.quorum",
        "1 of 3 servers answer, missing: server-t2 (10.10.6.32), server-t3 (10.10.6.33)",
        start_others(2),
        on="trio",
        naive=("consul.dns",),
    ),
    Fault(
        "consul-one-of-three-off",
        stop_others(1),
        "host.net.peers",
        "Consul is down there",
        start_others(1),
        on="trio",
    ),
    Fault(
        "consul-never-begun",
        begin_alone,
        "consul.bootstrap",
        "1 of 3 servers are here",
        end_alone,
        on="trio",
    ),
    Fault(
        "consul-other-gossip-key",
        sh(
            f'{NEW_KEY}sed -i \'s|"encrypt": "[^"]*"|"encrypt": "{KEY}"|\' '
            f"{CONSUL_DIR}/config/keys.json; {START}"
        ),
        "consul.gossip",
        "keeps other gossip keys",
        restore(),
        on="trio",
        naive=("consul.quorum", "consul.members"),
    ),
    Fault(
        "consul-other-datacenter",
        edit('s/"datacenter": "[^"]*"/"datacenter": "dc9"/'),
        "consul.config",
        "consul.json",
        on="trio",
        naive=("consul.quorum",),
    ),
    Fault("consul-cut-off", cut, "consul.quorum", "1 of 3 servers answer", heal, on="trio"),
)
