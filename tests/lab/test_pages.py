"""What engine.md, operations.md and moving.md promise and no other test does, done as they say."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from nodeagent import paths
from nodeagent.errors import Exit
from nodeagent.operations import userdata
from tests.lab import cluster, images
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import GATEWAY, Lab, Machine
from tests.lab.pages import printed
from tests.lab.test_cluster import engine_pid
from tests.lab.test_members import no_trace

NODES = {"server-p": "10.10.7.11", "worker-p": "10.10.7.21"}
SPEC, OPTIONS = str(paths.SPEC), str(paths.DAEMON_JSON)
ASK_FOR_TOKEN = "; (rm [^,]*), and it asks for another"


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(NODES))
    with cluster.ready(cluster.make(lab, file, NODES)) as machines:
        machines[1].sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load", timeout_s=60)
        yield machines


@pytest.fixture
def server(pair: list[Machine]) -> Machine:
    return pair[0]


@pytest.fixture
def worker(pair: list[Machine]) -> Machine:
    return pair[1]


@contextlib.contextmanager
def edited(machine: Machine, **changes: Any) -> Iterator[None]:
    """Have other values in a node's spec; afterwards it is as it was, and applied."""
    before = machine.read(SPEC)
    machine.write(SPEC, yaml.safe_dump({**yaml.safe_load(before), **changes}), 0o600)
    try:
        yield
    finally:
        machine.write(SPEC, before, 0o600)
        apply(machine)


def apply(machine: Machine) -> None:
    machine.run("nodeagent", "apply", timeout_s=180)


def wait_blocked(machine: Machine, step: str) -> str:
    def sentence() -> str | Waiting:
        said = str(cluster.status(machine).get("sentence"))
        return said if said.startswith(f"blocked at {step}: ") else Waiting(said)

    return wait_until(sentence, 180, f"{machine.name} to say what is wrong")


def in_container(machine: Machine, script: str) -> str:
    run = ("docker", "run", "--rm", cluster.BOX_IMAGE, "sh", "-c", script)
    return machine.run(*run, check=False, timeout_s=60).stdout


# -- engine.md


def test_logs_are_rotated_and_packed(worker: Machine) -> None:
    line = "x" * 1000
    worker.sh(
        f"docker run --detach --name talker {cluster.BOX_IMAGE} "
        f"sh -c 'yes {line} | head -c 25000000'; docker wait talker",
        timeout_s=120,
    )
    log = worker.sh("docker inspect --format {{.LogPath}} talker")

    def are_packed() -> bool | Waiting:
        endings = worker.sh(f"ls {log}*").replace(log, "log").split()
        return endings == ["log", "log.1.gz", "log.2.gz"] or Waiting(endings)

    wait_until(are_packed, 30, "two older files")
    assert int(worker.sh(f"stat --format %s {log}")) < 10e6
    worker.sh("docker rm talker")


def test_other_options_by_validate_plan_and_apply(worker: Machine) -> None:
    """Those of the page, the two that can only mean one thing, and docker-machine's label."""
    engine = yaml.safe_load(printed("engine.md", "max_size: 20m"))["engine"]
    for words in ("dns: 1.1.1.1", 'mtu: "1450"'):
        engine["options"] |= yaml.safe_load(printed("engine.md", words))
    engine["options"]["labels"] = ["rack=7"]
    worker.sh(f"docker create --name older {cluster.BOX_IMAGE} true")
    with edited(worker, engine=engine):
        worker.sh(printed("operations.md", "nodeagent validate "), timeout_s=240)
        info = json.loads(worker.sh("docker info --format '{{json .}}'"))
        assert (info["LoggingDriver"], info["Labels"]) == ("local", ["rack=7"])
        assert info["DefaultAddressPools"] == [{"Base": "10.200.0.0/16", "Size": 24}]
        said = in_container(worker, "cat /sys/class/net/eth0/mtu /etc/resolv.conf")
        assert said.startswith("1450\n")
        assert "nameserver 1.1.1.1\n" in said

        def names_it() -> bool | Waiting:
            status = " ".join(worker.sh("nodeagent status", check=False).split())
            return "keep their own log settings: older" in status or Waiting(status)

        wait_until(names_it, 90, "status to name the older container")
    worker.sh("docker rm older")


def test_a_tool_that_writes_the_whole_file_at_each_run(worker: Machine) -> None:
    """Its own DNS servers stay, and containers know what these know."""
    before = worker.read(OPTIONS)
    find = "nslookup consul.service.consul"
    assert NODES["server-p"] in in_container(worker, find)
    engines = [engine_pid(worker)]
    for _ in range(3):
        worker.write(OPTIONS, json.dumps({"dns": [GATEWAY]}))
        apply(worker)
        engines.append(engine_pid(worker))
        options = json.loads(worker.read(OPTIONS))
        assert (options["dns"], options["log-driver"]) == ([GATEWAY], "json-file")
    assert engines[0] != engines[1] == engines[2] == engines[3]
    assert "NXDOMAIN" in in_container(worker, find)
    worker.write(OPTIONS, before)
    worker.sh("systemctl restart docker", timeout_s=60)
    apply(worker)


# -- moving.md


def test_a_flag_of_docker_machines_against_the_spec(worker: Machine) -> None:
    drop_in = printed("moving.md", "10-machine.conf")
    command = "/usr/sbin/dockerd -H fd:// --containerd=/run/containerd/containerd.sock"
    worker.write(drop_in, f"[Service]\nExecStart=\nExecStart={command} --shutdown-timeout 9\n")
    worker.sh("systemctl daemon-reload")
    before = worker.read(OPTIONS), engine_pid(worker)
    with edited(worker, engine={"options": {"shutdown-timeout": 7}}):
        for verb in ("plan", "apply"):
            said = " ".join(worker.sh(f"nodeagent {verb}", check=False, timeout_s=90).split())
            assert f"--shutdown-timeout=9 in {drop_in}" in said
        assert (worker.read(OPTIONS), engine_pid(worker)) == before
        worker.sh(f"rm {drop_in}; systemctl daemon-reload")


def test_a_client_reaches_the_swarm_by_ssh(server: Machine, worker: Machine) -> None:
    worker.sh("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519")
    server.write("/root/.ssh/authorized_keys", worker.read("/root/.ssh/id_ed25519.pub"), 0o600)
    server.sh("mkdir -p /run/sshd; /usr/sbin/sshd")
    worker.sh(f"ssh-keyscan {server.address} >/root/.ssh/known_hosts")
    export = printed("moving.md", "DOCKER_HOST", {"ADDRESS": server.address})
    listed = worker.sh(f"{export}; docker node ls --format {{{{.Hostname}}}}")
    assert listed.split() == list(NODES)


# -- operations.md


@pytest.mark.parametrize(
    "change",
    [{"cluster": "other"}, {"security": "off"}, {"datacenter": "other"}, {"domain": "other"}],
    ids=lambda change: next(iter(change)),
)
def test_what_cannot_be_changed(worker: Machine, change: dict[str, str]) -> None:
    [key] = change
    consul = cluster.consul_pid(worker)
    with edited(worker, **change):
        said = worker.run("nodeagent", "apply", check=False, timeout_s=60)
        assert said.returncode == Exit.BLOCKED
        assert re.search(f"blocked at identity: .*{key}.*the spec says", said.stdout)
    assert cluster.consul_pid(worker) == consul


def test_a_release_is_installed_by_the_two_lines(lab: Lab, worker: Machine) -> None:
    """But not over what a newer one has stored."""
    release = cluster.release()
    lab.serve(release)
    lab.serve(release.with_name("install.sh"))
    lines = f"release={lab.url}\n{printed('operations.md', 'install.sh')}"
    worker.sh(lines, timeout_s=320)
    identity = worker.read(str(paths.IDENTITY))
    worker.sh("systemctl stop nodeagent")
    worker.write(str(paths.IDENTITY), json.dumps({**json.loads(identity), "format": "99"}), 0o600)
    try:
        refused = worker.run("sh", "-ec", lines, check=False, timeout_s=320)
        assert refused.returncode == Exit.BLOCKED
        assert "a newer nodeagent has written" in refused.stderr
        assert worker.sh("systemctl is-active nodeagent", check=False) == "inactive"
    finally:
        worker.write(str(paths.IDENTITY), identity, 0o600)
        worker.sh("systemctl start nodeagent")
    cluster.wait_ready([worker])


def follow(machine: Machine, step: str, command: str) -> None:
    """Type what a node says once it is blocked at this step: the group in the pattern `command`."""
    sentence = wait_blocked(machine, step)
    found = re.search(command, sentence)
    assert found, sentence
    machine.sh(found[1], timeout_s=120)


def test_a_worker_that_was_off_while_keys_were_rotated(server: Machine, worker: Machine) -> None:
    """Its last boot is still to be seen then."""
    [first_boot] = json.loads(worker.sh("nodeagent timeline --json"))["boots"]
    worker.kill()

    def is_missed() -> bool | Waiting:
        members = server.sh("nodeagent consul members")
        return "failed" in members or Waiting(members)

    wait_until(is_missed, 90, "Consul to miss the worker")
    for keys in ("gossip", "tokens", "ca"):
        server.run("nodeagent", "secrets", "rotate", keys, "--without", worker.name, timeout_s=120)
    worker.boot()
    assert "nodeagent install --secrets FILE" in wait_blocked(worker, "quorum")
    files = userdata.files_of(server.sh("nodeagent user-data --role worker"))
    [keys_file] = [file for file in files if file.path.endswith("/secrets.json")]
    worker.write("/root/new.json", keys_file.text, 0o600)
    worker.sh(printed("operations.md", "install --secrets", {"FILE": "/root/new.json"}))
    follow(worker, "secrets", "while this node was away: (.*)")
    follow(worker, "quorum", ASK_FOR_TOKEN)
    cluster.wait_ready([server, worker])
    assert json.loads(worker.sh("nodeagent timeline --json --boot 1"))["boots"] == [first_boot]


def test_a_machine_that_was_removed_is_switched_on(server: Machine, worker: Machine) -> None:
    with edited(server, reaper={"after": "10s"}):
        worker.kill()
        wait_until(lambda: no_trace(server, worker.name), 300, "it to be removed")
    worker.boot()
    follow(worker, "quorum", ASK_FOR_TOKEN)
    cluster.wait_ready([server, worker])
    assert cluster.swarm_nodes(server)[worker.name]["ID"] == cluster.swarm(worker)["NodeID"]
