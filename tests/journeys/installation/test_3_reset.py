"""`nodeagent reset` gives an owner back what was there, to the byte, and leaves nothing."""

from __future__ import annotations

import contextlib
import difflib
import json
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.spec.cluster_secrets import dump
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import classic_file
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.lab import Lab, Machine

# As no program would write it: an owner's own hand.
OWNERS = (
    '{"insecure-registries": ["registry.example:5000"],\n\n   "log-opts": {"labels":"team"} }\n'
)
ADDRESS = {"trixie": "10.10.3.61", "classic": "10.10.3.62"}
# Others' own, which change by themselves or with what the Engine does for anybody:
OTHERS = (
    "/var/lib/docker",  # the Engine's: images, networks, its key to a Swarm
    "/var/lib/containerd",  # and what it keeps beside
    "/etc/docker/key.json",  # which 20.10 makes at its first start
    "/var/lib/systemd",  # timers, the random seed
    "/var/lib/cloud",  # cloud-init's log of this boot
    "/etc/ssh",
    "/etc/.pwd.lock",
)
FIND = "find /etc /var/lib /opt /usr/local /run/systemd/system /boot " + "".join(
    f"-path '{path}' -prune -o " for path in OTHERS
)
TREE = (
    f"{FIND} -printf '%p %y %m %u %g %l\\n' | sort; "
    f"{FIND} -type f -print0 | sort -z | xargs -0 sha256sum; "
    # The bridge is the Engine's, which keeps it once it has been in a Swarm.
    "ip -4 rule; ip -br link | cut -d' ' -f1 | grep -v docker_gwbridge; "
    "systemctl list-units --all --plain --no-legend 'nodeagent*'; "
    "docker info -f '{{.LoggingDriver}} {{.Swarm.LocalNodeState}}'"
)


@contextlib.contextmanager
def owners_machine(lab: Lab, flavour: str) -> Iterator[Machine]:
    """A machine of an owner who has a daemon.json, and no nodeagent."""
    name = f"server-{flavour[:3]}"
    machine = lab.machine(name, flavour=flavour, address=ADDRESS[flavour])
    try:
        if machine.state.exists():  # the lab's disk for a System Engine, with nodeagent's mode
            machine.state.chmod(0o700)
        machine.boot()
        machine.wait_cloud_init()
        machine.write(str(paths.DAEMON_JSON), OWNERS)
        path = paths.DAEMON_JSON
        machine.sh(f"chmod 640 {path}; chown daemon:games {path}; systemctl restart docker")
        yield machine
    finally:
        machine.destroy()


def install(lab: Lab, machine: Machine) -> None:
    """By hand, with one command; returns once the node is ready."""
    is_classic = FLAVOURS[machine.flavour].swarm_mode == "classic"
    changes: dict[str, object] = {"servers": 1, "join": [], "cluster": "owned"}
    file = classic_file(lab, **changes) if is_classic else cluster.cluster_file(lab, **changes)
    node = {key: value for key, value in file.items() if key != "agent"}
    machine.write("/root/node.yaml", json.dumps({**node, "role": "server"}))
    machine.write("/root/secrets.json", dump(cluster.server_secrets()).reveal(), 0o600)
    machine.sh(
        f"cd /root && curl -sSf {lab.serve(cluster.release(), 'nodeagent.pyz')} -o nodeagent.pyz &&"
        "python3 nodeagent.pyz install --spec node.yaml --secrets secrets.json",
        timeout_s=120,
    )
    cluster.wait_ready([machine])


def differences(before: str, after: str) -> list[str]:
    lines = difflib.unified_diff(before.splitlines(), after.splitlines(), lineterm="", n=0)
    return [line for line in lines if not line.startswith(("---", "+++", "@@"))]


def assert_reset_leaves_nothing(lab: Lab, owned: Machine) -> None:
    before = owned.sh(TREE, timeout_s=120)
    install(lab, owned)
    assert owned.read(str(paths.DAEMON_JSON)) != OWNERS

    running = owned.run("nodeagent", "reset", check=False)
    assert running.returncode == Exit.BLOCKED
    assert "systemctl disable --now nodeagent" in running.stderr
    alone = owned.run("nodeagent", "leave", check=False)
    assert alone.returncode == Exit.BLOCKED
    assert "without server" in alone.stdout
    print("\n" + owned.sh("nodeagent leave --without-quorum", timeout_s=120))
    kept = owned.run("nodeagent", "reset", check=False)
    assert kept.returncode == Exit.BLOCKED
    assert "nodeagent reset --drop-secrets" in kept.stderr
    print(owned.sh("nodeagent reset --drop-secrets --yes", timeout_s=120))
    assert differences(before, owned.sh(TREE, timeout_s=120)) == []
    assert owned.read(str(paths.DAEMON_JSON)) == OWNERS


def test_reset_leaves_nothing_behind(lab: Lab) -> None:
    with owners_machine(lab, "trixie") as machine:
        assert_reset_leaves_nothing(lab, machine)
