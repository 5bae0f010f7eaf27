"""State that only looks lost, state that is lost, and a worker in the wrong role.

Each cause has to be named first on the laptop, and its fix is typed exactly as it is printed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.campaigns.public_reports.scripts import DESTRUCTIVE
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import diagnose, wait_healthy
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes

SECOND_ROOT = "/var/lib/containerd/second"  # the lab's machines have no other disk for it
#: Like the snap, it has its own files, and binds the usual socket.
SECOND_ENGINE = (
    f"dockerd --host unix:///run/docker.sock --data-root {SECOND_ROOT} --exec-root /run/second "
    "--pidfile /run/second.pid --config-file /root/second.json --containerd-namespace second "
    "--containerd-plugins-namespace second-plugins"
)
SNAP = "snap.docker.dockerd.service"
AS_UNIT = f"""
printf '[Service]\\nExecStart=%s\\nRestart=always\\n[Install]\\nWantedBy=multi-user.target\\n' \\
    "$(command -v dockerd){SECOND_ENGINE.removeprefix("dockerd")}" > /etc/systemd/system/{SNAP}
systemctl daemon-reload; systemctl enable --now {SNAP}
"""
#: The unit must not be stopped: it may be cron, or the owner's SSH server.
AS_CHILD = f"systemd-run --unit parent sh -c '{SECOND_ENGINE} & sleep 9999 & wait'"
SERVICES = "docker service ls --format '{{.Name}} {{.Replicas}}'"
LOCATIONS = "nodeagent consul kv get nodeagent/demo/volumes/locations"


def deploy(owner: volumes.Owner, stack: str, *names: str, flags: str = "") -> None:
    """Deploy a stack whose `db` has a volume on the worker."""
    services: dict[str, Any] = {}
    for name in names:
        services[name] = {
            "image": images.BOX_IMAGE,
            "command": "sleep 99999",
            "stop_grace_period": "1s",
            "deploy": {"endpoint_mode": "dnsrr"},
        }
    if "db" in services:
        services["db"]["volumes"] = ["rows:/data"]
        services["db"]["deploy"]["placement"] = {"constraints": ["node.hostname == worker1"]}
    file = {"name": stack, "services": services, "volumes": {"rows": {}}}
    (owner.laptop.home / f"{stack}.yaml").write_text(yaml.safe_dump(file))
    owner.laptop.must(f"nodeagent deploy demo {stack}.yaml {flags}")


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[volumes.Owner]:
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --servers server1 --open")
        deploy(made, "shop", "db", "web", "mail")
        write_row(made, "first")
        made.laptop.must("nodeagent backup demo --now")
        yield made


def write_row(owner: volumes.Owner, row: str) -> None:
    volumes.run_in(owner["worker1"], "shop_db", "sh", "-c", f"echo {row} >> /data/rows")


def rows(owner: volumes.Owner) -> list[str]:
    return volumes.run_in(owner["worker1"], "shop_db", "cat", "/data/rows").split()


def named_first(owner: volumes.Owner, cause: str) -> dict[str, Any]:
    """Return the laptop's first finding, once its cause matches. No fix may delete anything."""

    def first() -> dict[str, Any] | Waiting:
        said = owner.laptop.type("nodeagent diagnose demo --json").rpartition("exit ")[0]
        findings = json.loads(said)["findings"]
        for each in findings:
            assert each["risk"] != "loses-data", each
            assert not re.search(DESTRUCTIVE, " ".join(each["fix"])), each
        is_named = findings and re.search(cause, findings[0]["cause"])
        return findings[0] if is_named else Waiting([each["cause"] for each in findings])

    finding = wait_until(first, 120, f"the first finding to be {cause!r}", pause_s=3)
    owner.laptop.type("nodeagent diagnose demo")
    return finding


def follow(owner: volumes.Owner, machine: str, finding: dict[str, Any]) -> None:
    """Type a fix in a terminal on a machine, answer yes, and wait until the cluster is healthy."""
    assert finding["fix"], finding
    for command in finding["fix"]:
        terminal = ("script", "--quiet", "--return", "--command", command, "/dev/null")
        print(owner[machine].run(*terminal, input="y\n", timeout_s=400).stdout)
    wait_all_healthy(owner)


def wait_all_healthy(owner: volumes.Owner) -> None:
    cluster.wait_ready(owner.machines.values(), 300)
    for machine in owner.machines.values():
        wait_healthy(machine, 300)


def engine_step(machine: Machine) -> str:
    return str(cluster.status(machine)["steps"]["engine"]["state"])


@pytest.mark.parametrize(
    ("node", "start", "program"),
    [("server1", AS_UNIT, SNAP), ("worker1", AS_CHILD, r"dockerd \(pid \d+\)")],
    ids=["a-unit-on-the-only-server", "a-process-on-the-node-of-a-volume"],
)
def test_a_second_engine_takes_the_socket(
    owner: volumes.Owner, node: str, start: str, program: str
) -> None:
    """caprover#1339 and Dokploy#1299."""
    server, machine = owner["server1"], owner[node]
    wait_all_healthy(owner)
    identity = "docker info -f '{{.ID}} {{.Swarm.NodeID}}'"
    before = machine.sh(identity), server.sh(LOCATIONS), rows(owner)

    machine.sh(f"echo {{}} > /root/second.json; {start}")
    root = "docker info -f {{.DockerRootDir}} || :"
    wait_until(lambda: machine.sh(root) == SECOND_ROOT, 120, "the second Engine to answer")
    finding = named_first(owner, f"a second Engine has taken /run/docker.sock .*: {program}")
    assert finding["nodes"] == [node]
    assert diagnose(machine)[1]["verdict"]["cause"] == finding["cause"]
    wait_until(lambda: engine_step(machine) == "blocked", 120, "the agent to be blocked")
    assert machine.run("nodeagent", "apply", check=False, timeout_s=120).returncode == 3
    listing = " ".join(owner.laptop.type("nodeagent ps demo").split())
    state = "{{.Swarm.LocalNodeState}} {{.Containers}} {{.Images}}"
    meanwhile = machine.sh(f"docker info -f '{state}'"), server.sh(LOCATIONS)

    follow(owner, node, finding)
    assert meanwhile == ("inactive 0 0", before[1])
    assert "a second Engine" in listing or machine is not server
    assert (machine.sh(identity), server.sh(LOCATIONS), rows(owner)) == before
    if start == AS_CHILD:
        assert machine.sh("systemctl is-active parent") == "active"


def test_vanished_services_come_back_with_their_newest_data(owner: volumes.Owner) -> None:
    server = owner["server1"]
    deploy(owner, "blog", "web", "cron")
    backup = Path(server.sh("nodeagent backup --now", timeout_s=300)).name
    write_row(owner, "after-the-backup")
    services, written = server.sh(SERVICES), rows(owner)

    server.sh("docker service rm shop_db shop_web shop_mail blog_cron")
    named_first(owner, "4 services have vanished")
    server.sh("nodeagent backup --now", timeout_s=300)  # which lacks them
    finding = named_first(owner, "4 services have vanished")
    assert backup in finding["evidence"][0]
    assert finding["fix"] == ["nodeagent restore service/blog_cron", "nodeagent restore stack/shop"]

    follow(owner, "server1", finding)
    assert (server.sh(SERVICES), rows(owner)) == (services, written)


def test_services_that_were_removed_on_purpose_are_not_reported(owner: volumes.Owner) -> None:
    server = owner["server1"]
    names = [f"app{number}" for number in range(6)]

    def after_backup(stack: str) -> None:
        deploy(owner, stack, *names)
        server.sh("nodeagent backup --now", timeout_s=300)

    def status() -> str:
        checks = diagnose(server, "--all")[1]["checks"]
        return str(next(each["status"] for each in checks if each["id"] == "swarm.vanished"))

    after_backup("pruned")
    deploy(owner, "pruned", "other", flags="--prune")
    assert status() == "ok"
    after_backup("undeployed")
    owner.laptop.must("nodeagent undeploy demo undeployed --yes")
    assert status() == "ok"

    after_backup("removed")
    server.sh("docker stack rm removed")
    finding = named_first(owner, "6 services have vanished")
    server.sh(finding["evidence"][1].partition("run: ")[2])
    assert status() == "ok"


def test_a_worker_has_joined_as_a_manager(owner: volumes.Owner) -> None:
    """docker/for-linux#209."""
    server, worker = owner["server1"], owner["worker1"]
    wait_all_healthy(owner)
    token = server.sh("docker swarm join-token --quiet manager")
    join = f"docker swarm join --advertise-addr {worker.address} --token {token} {server.address}"
    worker.sh(f"nodeagent pause; docker swarm leave; {join}; nodeagent resume", timeout_s=180)

    named_first(owner, "worker1 is a manager of the Swarm")
    wait_until(lambda: server.sh("docker node ls").count("Ready") == 2, 90, "its old entry to go")
    assert "which is lost" not in " ".join(owner.laptop.type("nodeagent diagnose demo").split())
    finding = named_first(owner, "worker1 is a manager of the Swarm")
    follow(owner, "server1", finding)
    assert worker.sh("docker info -f {{.Swarm.ControlAvailable}}") == "false"
    assert "first" in rows(owner)


def test_a_moved_data_root_is_the_same_engine(owner: volumes.Owner) -> None:
    """With an empty one, the Swarm is not called gone. With a copy, nothing is wrong."""
    server, new_root = owner["server1"], "/var/lib/containerd/moved"
    wait_all_healthy(owner)
    services = server.sh(SERVICES)
    options = json.loads(server.read("/etc/docker/daemon.json"))

    def restart_with(data_root: str, script: str = ":") -> None:
        server.sh(f"nodeagent pause; systemctl stop docker.socket docker; {script}", timeout_s=180)
        server.write("/etc/docker/daemon.json", json.dumps({**options, "data-root": data_root}))
        server.sh("systemctl start docker; nodeagent resume", timeout_s=180)

    restart_with(new_root)
    said = server.sh("nodeagent apply 2>&1 || :", timeout_s=300)
    assert "set data-root back to /var/lib/docker" in " ".join(said.split()), said
    restart_with("/var/lib/docker")
    wait_all_healthy(owner)
    assert server.sh(SERVICES) == services

    restart_with(new_root, f"rm -r {new_root}; cp -a /var/lib/docker {new_root}")
    wait_all_healthy(owner)
    assert server.sh(SERVICES) == services
