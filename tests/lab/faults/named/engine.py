"""Faults of the Engine: in its options, its socket, and what it needs for containers.

`CONFIG` has edits of daemon.json, `RUNNING` what breaks while the Engine runs, and `CLASSIC` faults
of an Engine in a classic Swarm.
"""

from __future__ import annotations

from nodeagent.core import paths
from tests.lab.faults.named import Act, Fault, follow_advice
from tests.lab.rig import images
from tests.lab.rig.lab import Machine

FILE = str(paths.DAEMON_JSON)
KEPT = "/root/daemon.json.kept"  # a copy of it, as it was
CONTAINERD = "/run/containerd/containerd.sock"
STORE = "consul://127.0.0.1:8500"
#: Checks that a naive tool blames when the Engine does not run.
DEAD = ("unit.docker", "eng.socket", "swarm.nodes")
#: Starts the Engine again, also after systemd has given up on it.
AGAIN = (
    "systemctl reset-failed docker.service docker.socket containerd.service; "
    "systemctl restart docker.socket docker.service"
)


def script(text: str) -> Act:
    """Run a shell script, whatever its commands exit with."""
    return lambda machine: machine.sh(f"set +e; {text}", check=False, timeout_s=90)


def merged(options: str) -> str:
    """A script that puts options, as Python writes them, into daemon.json."""
    return (
        f"python3 -c \"import json; p = '{FILE}'; d = json.load(open(p)); "
        f"d.update({options}); json.dump(d, open(p, 'w'), indent=4)\""
    )


def spoilt(
    name: str, edit: str, check: str, words: str, *, restart: bool = True, on: str = "server"
) -> Fault:
    """A fault by a script that edits daemon.json.

    With `restart`, the Engine is restarted with the edited file; without, it has not read it yet.
    """
    before = f"cp -a {FILE} {KEPT}; sleep {0 if restart else 3}; "
    after = "; systemctl restart docker.service" if restart else ""
    undo = f"cp -a {KEPT} {FILE}; {AGAIN}"
    return Fault(
        name=name,
        inject=script(before + edit + after),
        check=check,
        words=words,
        undo=script(undo),
        naive=DEAD if restart else (),
        on=on,
    )


def written(text: str) -> str:
    """A script that writes a text into daemon.json; printf(1) reads its escapes."""
    return f"printf '{text}' >{FILE}"


def load(machine: Machine) -> None:
    """Load the image with busybox into the machine's Engine."""
    url = machine.lab.serve(images.box_archive(), "box.tar")
    machine.sh(f"curl -sS {url} | docker load", timeout_s=90)


def loop(machine: Machine) -> None:
    """Run a container that ends at once and is always restarted."""
    load(machine)
    machine.sh(f"docker run -d --restart always --name looper {images.BOX_IMAGE} sh -c 'exit 7'")


def unloop(machine: Machine) -> None:
    machine.sh("docker rm -f looper", check=False)


NETWORK_DB = "/var/lib/docker/network/files/local-kv.db"


def haunt(machine: Machine) -> None:
    """Leave what an Engine leaves that is killed between its two records of a container's end.

    That moment is too short to be hit. So the Engine is killed at any time, and one of the two
    records is renamed.
    """
    load(machine)
    machine.sh(
        "id=$(docker network create haunted); "
        f"docker run -d --network haunted -p 8080:80 --name ghost {images.BOX_IMAGE} sleep 999; "
        "systemctl kill --kill-who=main --signal=KILL docker.service; "
        "systemctl stop docker.socket docker.service; "
        f"sed -i s,/endpoint/$id/,/endpoint/$id-,g {NETWORK_DB}; "
        "systemctl start docker.service; docker rm ghost",
        timeout_s=90,
    )


def repair_port(machine: Machine) -> None:
    """Do what docs/checks.md#engports says."""
    bridge = "br-" + machine.sh("docker network inspect -f {{.Id}} haunted")[:12]
    machine.sh(
        "systemctl stop docker.socket docker.service; "
        f"mv {NETWORK_DB} {NETWORK_DB}.kept; "
        "systemctl start docker.service; docker network create haunted",
        timeout_s=90,
    )
    machine.sh(f"docker run --rm --network haunted -p 8080:80 {images.BOX_IMAGE} true")
    machine.sh(f"docker network rm haunted; ip link delete {bridge}; docker rmi {images.BOX_IMAGE}")


PID_OF_BESIDE = "docker inspect -f '{{.State.Pid}}' beside"


def replace_socket(machine: Machine) -> None:
    """Have a directory where the Engine's socket was, and containers that notice.

    Docker makes one for a container that mounts the socket while there is none.
    """
    load(machine)
    socket = paths.ENGINE_SOCKET
    machine.sh(
        f"docker run -d --name beside {images.BOX_IMAGE} sleep 9999; "
        f"docker run -d --name mounts -v {socket}:{socket} --restart always {images.BOX_IMAGE} "
        f"sleep 9999; {PID_OF_BESIDE} >/root/beside.pid; rm {socket}; mkdir {socket}",
        timeout_s=90,
    )


def follow_advice_for_socket(machine: Machine) -> None:
    """The Engine listens again, and its containers run: also the one that nobody would start.

    With live-restore that one has never stopped.
    """
    follow_advice(machine, "eng.socket")
    socket = paths.ENGINE_SOCKET
    machine.sh(f"docker exec beside true && docker exec mounts test -S {socket}")
    if "live-restore" in machine.sh(f"cat {FILE}"):
        machine.sh(f"[ $({PID_OF_BESIDE}) = $(cat /root/beside.pid) ]")
    machine.sh(f"docker rm -f beside mounts; docker rmi {images.BOX_IMAGE}")


def expired(machine: Machine) -> None:
    """Replace the Engine's certificate by one that ended yesterday."""
    certificate = paths.ENGINE_CERTIFICATE
    machine.sh(
        f"cp -a {certificate} /root/node.pem.kept; "
        f"openssl x509 -in {certificate} -out /root/cert.pem; "
        f"openssl pkey -in {certificate} -out /root/key.pem; "
        "openssl x509 -in /root/cert.pem -signkey /root/key.pem -days -1 -out /root/old.pem "
        "|| exit 1; "
        f"cat /root/old.pem /root/key.pem >{certificate}"
    )


CONFIG = (
    spoilt(
        "daemon-json-trailing-comma",
        written('{\\n "debug": true,\\n}\\n'),
        "eng.cfg.parse",
        "trailing comma (line 2, column 15)",
    ),
    spoilt("daemon-json-html", written("<!DOCTYPE html>\\n"), "eng.cfg.parse", "HTML"),
    spoilt("daemon-json-cut-off", f"head -c 60 {KEPT} >{FILE}", "eng.cfg.parse", "(line"),
    spoilt("daemon-json-empty", f": >{FILE}", "eng.cfg.parse", "is empty", on="classic"),
    spoilt(
        "daemon-json-byte-order-mark",
        rf"sed -i '1s/^/\xEF\xBB\xBF/' {FILE}",
        "eng.cfg.parse",
        "byte-order mark",
        on="classic",
    ),
    spoilt(
        "daemon-json-misspelt",
        merged("{'log-drivr': 'local'}"),
        "eng.cfg.unknown",
        "any configuration option: log-drivr",
    ),
    spoilt(
        "daemon-json-wrong-type",
        merged("{'max-concurrent-downloads': '5'}"),
        "eng.cfg.type",
        "max-concurrent-downloads",
    ),
    spoilt(
        "daemon-json-log-opt-number",
        merged("{'log-opts': {'max-file': 3}}"),
        "eng.cfg.type",
        "cannot unmarshal number",
    ),
    spoilt(
        "daemon-json-unknown-log-opt",
        merged("{'log-opts': {'max-sizes': '10m'}}"),
        "eng.cfg.logopts",
        "max-sizes",
    ),
    spoilt(
        "daemon-json-log-opt-of-another-driver",
        merged("{'log-driver': 'syslog'}"),
        "eng.cfg.logopts",
        "for syslog",
    ),
    spoilt(
        "daemon-json-hosts-twice",
        merged("{'hosts': ['unix:///run/docker.sock']}"),
        "eng.cfg.flags",
        "hosts is given twice",
    ),
    spoilt("daemon-json-bad-bip", merged("{'bip': 'junk'}"), "eng.cfg.value", "junk"),
    spoilt(
        "daemon-json-bad-level",
        merged("{'log-level': 'loud'}"),
        "eng.cfg.value",
        "loud",
    ),
    spoilt(
        "daemon-json-not-in-any-table",
        merged("{'seccomp-profile': '/etc/none.json'}"),
        "eng.cfg.value",
        "seccomp",
    ),
    spoilt(
        "daemon-json-live-restore-in-a-swarm",
        merged("{'live-restore': True}"),
        "eng.cfg.swarm",
        "live-restore in /etc/docker/daemon.json",
    ),
    spoilt(
        "daemon-json-store-of-the-past",
        merged(f"{{'cluster-store': '{STORE}'}}"),
        "eng.cfg.unknown",
        "cluster-store",
    ),
    spoilt(
        "daemon-json-edited-and-not-read",
        merged("{'mtu': 1400}"),
        "eng.cfg.drift",
        "has not read it",
        restart=False,
    ),
    spoilt(
        "daemon-json-edited-and-shown-otherwise",
        merged("{'debug': True}"),
        "eng.cfg.drift",
        "debug is true",
        restart=False,
    ),
    spoilt(
        "daemon-json-without-an-option-of-ours",
        f"""sed -i '/"dns"/,/]/d' {FILE}""",
        "eng.cfg.agent",
        "dns is gone",
        restart=False,
    ),
)
RUNNING = (
    Fault(
        "engine-socket-removed",
        script(f"rm {paths.ENGINE_SOCKET}"),
        "eng.socket",
        "is gone",
    ),
    Fault(
        "engine-socket-is-a-directory",
        replace_socket,
        "eng.socket",
        "docker.sock is a directory",
        follow_advice_for_socket,
    ),
    Fault(
        "engine-down-for-a-directory",
        script(
            f"rm {paths.ENGINE_SOCKET}; mkdir {paths.ENGINE_SOCKET}; "
            "systemctl restart docker.socket docker.service"
        ),
        "unit.docker",
        "docker.sock is a directory",
    ),
    Fault(
        "containerd-socket-is-a-directory",
        script(f"rm {CONTAINERD}; mkdir {CONTAINERD}"),
        "eng.containerd",
        "containerd.sock is gone",
    ),
    Fault(
        "containerd-down-for-a-directory",
        script(f"rm {CONTAINERD}; mkdir {CONTAINERD}; systemctl restart containerd.service"),
        "unit.containerd",
        "listener for main endpoint: is a directory",
    ),
    Fault(
        "engine-chains-flushed",
        script("iptables -F; iptables -X; iptables -t nat -F; iptables -t nat -X"),
        "eng.iptables",
        "chains are gone",
    ),
    Fault(
        "engine-rules-flushed",
        script("iptables -F"),
        "eng.iptables",
        "FORWARD no longer jumps",
    ),
    Fault(
        "iptables-switched-to-legacy",
        script("update-alternatives --set iptables /usr/sbin/iptables-legacy"),
        "eng.iptables",
        "iptables was switched from nft to legacy",
    ),
    Fault(
        "engine-bridge-deleted",
        script("ip link delete docker0"),
        "eng.bridge",
        "docker0 of network bridge is gone",
    ),
    Fault(
        "containerd-stopped",
        script("systemctl stop containerd.service"),
        "unit.containerd",
        "containerd is stopped",
        script("systemctl start containerd.service; " + AGAIN),
    ),
    Fault(
        "data-root-link-to-nowhere",
        script(
            "systemctl stop docker.socket docker.service; mkdir -p /root/docker.kept; "
            "mount --bind /var/lib/docker /root/docker.kept; umount /var/lib/docker; "
            "rmdir /var/lib/docker; ln -s /mnt/nowhere/docker /var/lib/docker; "
            # It never was a disk, as it is in the lab.
            f"mv {paths.DISKS} /root/; "
            f"jq 'del(.\"/var/lib/docker\")' /root/{paths.DISKS.name} > {paths.DISKS}; "
            "systemctl start docker.service"
        ),
        "eng.dataroot",
        "is a link to /mnt/nowhere/docker",
        script(
            "systemctl stop docker.socket docker.service; rm /var/lib/docker; "
            "mkdir /var/lib/docker; mount --bind /root/docker.kept /var/lib/docker; "
            f"umount /root/docker.kept; mv /root/{paths.DISKS.name} {paths.DISKS}; {AGAIN}"
        ),
        naive=DEAD,
    ),
    Fault("container-in-a-loop", loop, "eng.containers", "container looper", unloop),
    Fault("engine-killed-over-a-port", haunt, "eng.ports", "keeps port 8080/tcp", repair_port),
)
CLASSIC = (
    Fault(
        "engine-socket-is-a-directory-and-containers-outlive-it",
        replace_socket,
        "eng.socket",
        "docker.sock is a directory",
        follow_advice_for_socket,
        on="classic",
    ),
    Fault(
        "engine-drop-in-removed",
        script(
            f"cp {paths.ENGINE_DROP_IN} /root/drop-in.kept; rm {paths.ENGINE_DROP_IN}; "
            "systemctl daemon-reload"
        ),
        "eng.dropin",
        f"write {paths.ENGINE_DROP_IN}",
        script(f"cp /root/drop-in.kept {paths.ENGINE_DROP_IN}; systemctl daemon-reload; {AGAIN}"),
        on="classic",
    ),
    Fault(
        "engine-without-its-token",
        script(
            f"cp -a {paths.ENGINE_ENVIRONMENT} /root/engine.env.kept; : >{paths.ENGINE_ENVIRONMENT}"
        ),
        "eng.clusterstore",
        f"write {paths.ENGINE_ENVIRONMENT}",
        script(f"cp -a /root/engine.env.kept {paths.ENGINE_ENVIRONMENT}"),
        on="classic",
    ),
    Fault(
        "engine-certificate-expired",
        expired,
        "eng.port",
        "the Engine's certificate expired",
        script(f"cp -a /root/node.pem.kept {paths.ENGINE_CERTIFICATE}"),
        on="classic",
    ),
)
FAULTS = CONFIG + RUNNING + CLASSIC
