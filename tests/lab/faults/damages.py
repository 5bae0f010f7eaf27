"""Damages that a generator makes: one thing is done to a healthy node, and is known by its name.

What there is to damage comes from the program's own paths and units, and from the node itself. So a
file or a unit that the program starts to rely on is damaged, too, without anybody listing it.
"""

from __future__ import annotations

import base64
import json
import random
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.lab import Machine

#: Where a damage keeps what it replaces, with owner and mode.
KEPT = "/root/kept"
START_ENGINE = "systemctl reset-failed docker docker.socket; systemctl restart docker"

#: Who reads the files below a directory only when it starts, and how it is started again.
READERS: Mapping[str, str] = {
    f"{paths.CONSUL}/": f"systemctl restart {paths.CONSUL_UNIT}",
    "/etc/docker/": START_ENGINE,
    "/etc/systemd/system/": "systemctl daemon-reload",
    "/etc/systemd/resolved.conf.d/": "systemctl restart systemd-resolved",
}

FILE_DAMAGES: Mapping[str, str] = {
    "emptied": ": > $file",
    "cut off": "truncate -s $(($(stat -Lc %s $file) / 2)) $file",
    "garbled": f"tr a-zA-Z n-za-mN-ZA-M < {KEPT}/file > $file",
    "gone": "rm -f $file",
    "another node's": f"cat {KEPT}/other > $file",
    "of a wrong owner": "chown nobody $file",
    "of a wrong mode": "chmod 666 $file",
}

DATABASES = (
    "/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db",
    "/var/lib/docker/network/files/local-kv.db",
    "/var/lib/docker/volumes/metadata.db",
    "/var/lib/docker/swarm/worker/tasks.db",
)
DATABASE_DAMAGES: Mapping[str, str] = {
    "cut off": "truncate -s 8192 $file",
    "garbled": "dd if=/dev/urandom of=$file bs=4k count=4 conv=notrunc 2>/dev/null",
}

#: Programs that a node runs, beside nodeagent's own units.
OTHER_UNITS = ("containerd.service", "systemd-resolved.service", "docker.socket", "docker.service")
DROP_IN = "/etc/systemd/system/$unit.d/zz-damage.conf"
WITH_DROP_IN = (
    f"mkdir -p $(dirname {DROP_IN}); printf '%b' \"$text\" > {DROP_IN}; "
    "systemctl daemon-reload; systemctl restart $unit"
)
UNIT_DAMAGES: Mapping[str, str] = {
    "stopped": "systemctl stop $unit",
    "masked": "systemctl mask --runtime --now $unit",
    "frozen": "systemctl kill --signal=STOP $unit",
    "without its program": f"text='[Service]\\nExecStart=\\nExecStart=/nowhere\\n'; {WITH_DROP_IN}",
    "without its user": f"text='[Service]\\nUser=nobody-here\\n'; {WITH_DROP_IN}",
}
RESTORE_UNIT = (
    f"systemctl kill --signal=CONT $unit; systemctl unmask --runtime $unit; rm -f {DROP_IN}; "
    "systemctl daemon-reload; systemctl reset-failed $unit; systemctl restart $unit"
)
#: What tells whether a unit is as it was.
UNIT_STATE = (
    "systemctl show -p ActiveState,LoadState,DropInPaths,ExecStart $unit | sed 's/start_time=.*//'"
)

#: The ports that a node needs, the protocol, and what has them on a healthy node.
PORTS = (
    (8300, "tcp", "consul"),
    (8301, "tcp", "consul"),
    (8500, "tcp", "consul"),
    (8600, "udp", "consul"),
    (2377, "tcp", "docker"),
    (7946, "tcp", "docker"),
)
STOP = {
    "consul": f"systemctl stop {paths.CONSUL_UNIT}",
    "docker": "systemctl stop docker.socket docker",
}
START = {"consul": f"systemctl start {paths.CONSUL_UNIT}", "docker": START_ENGINE}

PROGRAMS = (
    "dockerd",
    "containerd",
    "containerd-shim-runc-v2",
    "runc",
    "docker-proxy",
    "docker-init",
    "iptables",
    "ip",
)

PACKAGES = ("docker.io", "containerd", "runc", "iptables", "iproute2", "systemd-resolved")

#: Values that no other node of the cluster has.
SPEC_VALUES: Mapping[str, object] = {
    "cluster": "elsewhere",
    "servers": 5,
    "address": "10.10.0.99",
    "join": ["10.10.9.9"],
    "domain": "elsewhere",
    "datacenter": "elsewhere",
    "security": "off",
}


CONSUL = "http://127.0.0.1:8500/v1"
TOKEN = f'-H "X-Consul-Token: $(jq -r .token {paths.CONSUL_TOKENS})"'  # of the node, for curl

#: What people read of a file or of a key in Consul, by its last part.
WORDS = {
    paths.NODE_TOKEN.name: ("this node's own token",),
    "swarm-mode": ("the cluster's Swarm is native",),
    "manager-token": ("the token for managers", "the Swarm's join tokens"),
    "swarm": ("the Swarm's",),
    "state": ("the Swarm's",),
}


#: A key of the owner's in Consul, and its value: what is lost with Consul's database.
OWNERS_KEY = "owners"
OWNERS_VALUE = "mine"


@dataclass(frozen=True)
class Damage:
    """One thing that is done to a node; all but `kind`, `subject` and `names` are shell scripts."""

    #: What was done to what, such as `file emptied`: a row of the table in the docs.
    kind: str
    subject: str
    inject: str
    restore: str
    #: What a finding may call the subject: it has to say one of these.
    names: tuple[str, ...]
    #: Prints how the subject is, to see whether the agent or a repair has fixed it.
    state: str = "true"
    #: Whether a replacement repairs it: a certificate is, the owner's data are not.
    is_replaceable: bool = True
    #: Has the program that reads the subject do so, where it does that at its start alone.
    notice: str = "true"

    def __str__(self) -> str:
        return f"{self.kind}: {self.subject}"


def furnish(server: Machine) -> None:
    """Put the owner's key into Consul."""
    server.sh(f"curl -sf {TOKEN} -X PUT -d {OWNERS_VALUE} {CONSUL}/kv/{OWNERS_KEY}")


def every(machine: Machine, other: Machine) -> list[Damage]:
    """Return all that can be done to this node; `other` is another one of the same cluster."""
    return [
        *_files(machine, other),
        *_databases(machine),
        *_units(machine),
        *_ports(machine),
        *_addresses(machine),
        *_spec(machine),
        *_programs(machine),
        *_packages(machine),
        *_cluster_objects(machine),
        *_full_tables(),
    ]


def sample(damages: list[Damage], seed: int, count: int) -> list[Damage]:
    """Return so many of them, spread evenly over all kinds: the same ones for the same seed."""
    chosen: list[Damage] = []
    dice = random.Random(seed)
    left = dice.sample(damages, len(damages))
    while left and len(chosen) < count:
        kinds: set[str] = set()
        for damage in list(left):
            if damage.kind not in kinds and len(chosen) < count:
                kinds.add(damage.kind)
                chosen.append(damage)
                left.remove(damage)
    return chosen


def _files(machine: Machine, other: Machine) -> Iterator[Damage]:
    directories = " ".join(
        shlex.quote(str(path))
        for path in (paths.SPEC.parent, paths.STATE, paths.DAEMON_JSON.parent, paths.MACHINE_ID)
    )
    found = machine.sh(
        f"find {directories} -type f -size -64k -not -path '*/data/*' -not -path '*/originals/*' "
        f"-not -path '*/aside/*' -not -path '*/cold/*' -not -path {paths.TIMELINE} "
        f"-not -path {paths.SNAPSHOTS} "  # one that cannot be read is begun anew
        # What an earlier option rollback or damage has left: nobody reads it again.
        "-not -path '*/candidate/*' -not -name '*.broken'; "
        f"find {paths.UNITS} -name '*nodeagent*' -type f; "
        f"find /etc/systemd/resolved.conf.d -type f; "
        f"echo /etc/hosts; "
        f"ls -d {paths.CONSUL_KEYRING} {paths.CONSUL_DATA}/raft/*.db 2>/dev/null || :"
    )
    for file in sorted(set(found.split())):
        reader = ":"
        for location, script in READERS.items():
            if file.startswith(location):
                reader = f"{{ {script}; }} >/dev/null 2>&1 || :"
        keep = f"file={file}; rm -rf {KEPT}; mkdir -p {KEPT}; cp -aL $file {KEPT}/file"
        for name, script in FILE_DAMAGES.items():
            if file == "/etc/hosts" and not name.startswith("of a wrong"):
                continue  # what is in it is the owner's business
            others = ""
            if name == "another node's":
                if file.endswith(".db") or file == str(paths.IDENTITY):
                    continue  # with another's identity this is a copy of that machine's disk
                text = other.run("cat", file, check=False).stdout
                if not text or text == machine.read(file):
                    continue
                encoded = base64.b64encode(text.encode()).decode()
                others = f"echo {encoded} | base64 -d > {KEPT}/other; "
            yield Damage(
                f"file {name}",
                file,
                f"{keep}; {others}{script}",
                f"file={file}; rm -rf $file; cp -a {KEPT}/file $file; {reader}",
                (file, Path(file).name, *WORDS.get(Path(file).name, ())),
                _read_key(OWNERS_KEY)
                if file.endswith(".db")
                else f"stat -c '%a %U' {file}; md5sum < {file}",
                is_replaceable=not file.endswith(".db"),
                notice=reader,
            )


def _databases(machine: Machine) -> Iterator[Damage]:
    """Each is damaged while its daemon is down, as by a power cut."""
    for path in machine.sh(f"ls {' '.join(DATABASES)} 2>/dev/null || :").split():
        stop = "systemctl stop docker.socket docker"
        start = START_ENGINE
        if path.startswith(str(paths.SYSTEM_CONTAINERS.parent)):
            unit = paths.SYSTEM_ENGINE_UNIT
            stop = f"systemctl stop {unit}"
            start = f"systemctl reset-failed {unit}; systemctl start {unit}"
        elif path.startswith("/var/lib/containerd/"):
            stop += " containerd"
            start = f"systemctl reset-failed containerd; systemctl restart containerd; {start}"
        keep = f"file={path}; {stop}; rm -rf {KEPT}; mkdir {KEPT}; cp -a $file {KEPT}/file"
        begin = f"{{ {start}; }} >/dev/null 2>&1 || :"
        for kind, script in DATABASE_DAMAGES.items():
            yield Damage(
                f"database {kind}",
                path,
                f"{keep}; {script}; {begin}",
                f"file={path}; {stop}; cp -a {KEPT}/file $file; {begin}",
                (path,),
                f"head -c 8192 {path} | md5sum",
            )


def _units(machine: Machine) -> Iterator[Damage]:
    own = machine.sh(
        "systemctl list-units --plain --no-legend 'nodeagent*' | grep -o '^[^ ]*service'"
    ).split()
    for unit in (*own, *OTHER_UNITS):
        if machine.sh(f"systemctl show -P LoadState {unit}").strip() != "loaded":
            continue
        for name, script in UNIT_DAMAGES.items():
            if unit.endswith(".socket") and name.startswith(("without", "frozen")):
                continue
            if unit in own and name == "masked":
                continue  # systemd masks no unit whose file is in /etc
            if unit == paths.METADATA_BLOCK_UNIT and name == "without its user":
                continue  # systemd makes any user for it (DynamicUser=)
            yield Damage(
                f"unit {name}",
                unit,
                f"unit={unit}; {{ {script}; }} >/dev/null 2>&1 || :",
                f"unit={unit}; {{ {RESTORE_UNIT}; }} >/dev/null 2>&1 || :",
                (unit, unit.partition(".")[0]),
                f"unit={unit}; {UNIT_STATE}",
            )


def _ports(machine: Machine) -> Iterator[Damage]:
    is_manager = machine.name.startswith("server")
    for port, protocol, holder in PORTS:
        if port in (8300, 2377) and not is_manager:
            continue
        kind = "SOCK_DGRAM" if protocol == "udp" else "SOCK_STREAM"
        # The agent starts the daemon again at once: the port has to be taken before that.
        hold = (
            f"import socket, time\ns = socket.socket(type=socket.{kind})\n"
            "s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)\n"
            "while True:\n"
            f"    try: s.bind(('', {port})); break\n"
            "    except OSError: time.sleep(0.01)\n"
            f"{'s.listen()' if protocol == 'tcp' else ''}\ntime.sleep(9999)\n"
        )
        inject = (
            f"systemd-run -q --unit=damage python3 -c {shlex.quote(hold)}; {STOP[holder]}; "
            f"for try in $(seq 99); do ss -Hlnp sport = :{port} | grep -q python3 && break; "
            f"sleep 0.1; done; {START[holder]} || :"
        )
        restore = f"systemctl stop damage; {START[holder]}"
        state = "systemctl is-active -q damage && echo taken"
        yield Damage("port taken", f"{protocol} {port}", inject, restore, (str(port),), state)


def _addresses(machine: Machine) -> Iterator[Damage]:
    card = "host0"
    own = f"{machine.address}/16"
    moved = f"{machine.address.rpartition('.')[0]}.199"
    lose = f"ip address del {own} dev {card}"
    back = f"ip address replace {own} dev {card}"
    names = (machine.address, card)
    state = f"ip -br address show {card}"
    yield Damage("address lost", own, lose, back, names, state)
    change = f"ip address add {moved}/16 dev {card}; {lose}"
    undo = f"{back}; ip address del {moved}/16 dev {card}"
    yield Damage("address moved", own, change, undo, (*names, moved), state)


def _spec(machine: Machine) -> Iterator[Damage]:
    other_role = "worker" if machine.name.startswith("server") else "server"
    for key, value in {**SPEC_VALUES, "role": other_role}.items():
        line = f"{key}: {json.dumps(value)}"
        edit = (
            "import re, sys; text = sys.stdin.read(); "
            f"text = re.sub(r'(?m)^{key}:.*\\n([ -].*\\n)*', '', text); "
            f"print(text + {line!r})"
        )
        inject = (
            f"rm -rf {KEPT}; mkdir {KEPT}; cp -a {paths.SPEC} {KEPT}/file; "
            f"python3 -c {shlex.quote(edit)} < {KEPT}/file > {paths.SPEC}; "
            f"systemctl restart {paths.AGENT_UNIT} || :"
        )
        restore = f"cp -a {KEPT}/file {paths.SPEC}; systemctl restart {paths.AGENT_UNIT}"
        names = (f"{key}:", f"{key} ", str(value).strip("[]'"), str(paths.SPEC))
        state = f"md5sum < {paths.SPEC}"
        yield Damage("spec unlike the others'", key, inject, restore, names, state)


def _programs(machine: Machine) -> Iterator[Damage]:
    for program in PROGRAMS:
        location = machine.sh(f"command -v {program} || :").strip()
        if location:
            inject = f"mv {location} /root/{program}.away; {START_ENGINE} || :"
            restore = (
                f"mv /root/{program}.away {location}; systemctl restart containerd; {START_ENGINE}"
            )
            yield Damage("program gone", program, inject, restore, (program,), f"ls {location}")


def _packages(machine: Machine) -> Iterator[Damage]:
    """Each as dpkg leaves it when it is killed before the last step of an installation."""
    for package in PACKAGES:
        status = f"dpkg-query -W -f '${{Status}}' {package}"
        if machine.run("sh", "-c", status, check=False).stdout != "install ok installed":
            continue
        begin = f"sed -i '/^Package: {package}$/,/^$/s/^Status: .*/Status: install ok "
        yield Damage(
            "package half installed",
            package,
            f"{begin}half-configured/' /var/lib/dpkg/status",
            f"{begin}installed/' /var/lib/dpkg/status",
            (package,),
            status,
        )


def _read_key(key: str) -> str:
    """Return the command that prints a key of Consul's."""
    return f"curl -sf {TOKEN} '{CONSUL}/kv/{key}?raw'"


def _cluster_objects(machine: Machine) -> Iterator[Damage]:
    """Objects in Consul and the Engines, removed where they stand."""
    token = TOKEN
    api = CONSUL
    for key in json.loads(cluster.ask_consul(machine, "kv/nodeagent/?keys")):
        if key.endswith(("/timeline", "/changes", "sketch")) or "/enrol/" in key:  # for people
            continue
        get = _read_key(key)
        inject = (
            f"mkdir -p {KEPT}; {get} > {KEPT}/value; "
            f"curl -sf {token} -X DELETE '{api}/kv/{key}' >/dev/null"
        )
        restore = f"curl -sf {token} -X PUT --data-binary @{KEPT}/value '{api}/kv/{key}' >/dev/null"
        last_part = key.rpartition("/")[2]
        names = (key, last_part, *WORDS.get(last_part, ()))
        yield Damage("key gone from Consul", key, inject, restore, names, f"{get} | md5sum")
        if key.endswith(f"/servers/{machine.name}"):
            continue  # only whether it is there counts
        garble = inject.replace("-X DELETE", "-X PUT -d garbage")
        yield Damage("key garbled in Consul", key, garble, restore, names, f"{get} | md5sum")
    for name in sorted(json.loads(cluster.ask_consul(machine, "agent/services"))):
        inject = f"curl -sf {token} -X PUT {api}/agent/service/deregister/{name}"
        state = f"curl -sf {token} {api}/agent/service/{name} | jq .Service"
        service = (name.rpartition(":")[2],)
        yield Damage("service gone from Consul", name, inject, "true", service, state)


def _full_tables() -> Iterator[Damage]:
    """Only a small disk of its own is filled: the machines stand on that of the box."""
    for kind, size, fill in (
        ("disk full", "size=1m", f"dd if=/dev/zero of={paths.RUN}/full bs=64k"),
        ("inodes used up", "nr_inodes=64", f"for n in $(seq 99); do : > {paths.RUN}/full$n; done"),
    ):
        yield Damage(
            kind,
            str(paths.RUN),
            f"mount -t tmpfs -o {size} tmpfs {paths.RUN}; {{ {fill}; }} 2>/dev/null; "
            f"systemctl restart {paths.AGENT_UNIT}",
            f"umount -l {paths.RUN}; systemctl restart {paths.AGENT_UNIT}",
            (str(paths.RUN), "full", "space", "inodes"),
            f"ls {paths.RUN}/full*",
        )
