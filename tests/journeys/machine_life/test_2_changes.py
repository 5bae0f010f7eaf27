"""A node gets other options and labels, and is paused, cloned and updated."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_has_left, assert_one_swarm, no_trace
from tests.lab.observers.units import engine_pid
from tests.lab.observers.updates import update_slot, version, wait_due, wait_slot_released
from tests.lab.rig.clones import clone
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.rig.pages import printed
from tests.lab.scenarios import backups
from tests.lab.standins.repositories import LIBRARY

pytestmark = pytest.mark.usefixtures("upgraded")

SPEC, OPTIONS = str(paths.SPEC), str(paths.DAEMON_JSON)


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


def in_container(machine: Machine, script: str) -> str:
    run = ("docker", "run", "--rm", cluster.BOX_IMAGE, "sh", "-c", script)
    return machine.run(*run, check=False, timeout_s=60).stdout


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


def test_other_engine_options_are_validated_planned_and_applied(worker: Machine) -> None:
    """Those of the page, the two that can only mean one thing, and docker-machine's label."""
    engine = yaml.safe_load(printed("settings.md", "max_size: 20m"))["engine"]
    for words in ("dns: 1.1.1.1", 'mtu: "1450"'):
        engine["options"] |= yaml.safe_load(printed("settings.md", words))
    engine["options"]["labels"] = ["rack=7"]
    worker.sh(f"docker create --name older {cluster.BOX_IMAGE} true")
    with edited(worker, engine=engine):
        worker.sh(printed("settings.md#settings-of-one-node", "nodeagent validate "), timeout_s=240)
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


def test_a_worker_gets_those_of_its_labels_that_the_servers_allow(
    server: Machine, worker: Machine
) -> None:
    cluster.edit_spec(server, worker_labels=["disk"])
    cluster.edit_spec(worker, labels={"disk": "ssd", "vault": "open"})
    backups.wait_said(worker, "nodeagent status", "vault=open is not among the servers'")
    labels = backups.labels(server)["worker1"]
    assert (labels["disk"], "vault" in labels) == ("ssd", False)
    cluster.edit_spec(worker, labels=None)


def checks(server: Machine, node: str) -> dict[str, dict[str, str]]:
    """A node's checks as Consul has them, by the service's name."""
    found = json.loads(cluster.ask_consul(server, f"health/node/{node}"))
    return {each["ServiceName"]: each for each in found}


@pytest.fixture
def container(pair: list[Machine]) -> Iterator[str]:
    """A container of the worker's owner."""
    worker = pair[-1]
    run = "docker run -d --restart always --name owners"
    yield worker.sh(f"{run} {cluster.BOX_IMAGE} sleep 1000000").strip()
    worker.run("docker", "rm", "-f", "owners")


def started(worker: Machine) -> str:
    return worker.sh("docker inspect -f '{{.Id}} {{.State.StartedAt}}' owners").strip()


@pytest.mark.usefixtures("container")
def test_a_paused_node_is_left_alone_even_by_a_reboot(pair: list[Machine]) -> None:
    server, worker = pair[0], pair[-1]
    right = worker.read(OPTIONS)
    try:
        said = worker.run("nodeagent", "pause", "disks", "are", "slow").stdout
        assert "by root (disks are slow): the agent watches and reports" in said
        worker.write(OPTIONS, "{}\n")
        worker.run("systemctl", "restart", "nodeagent")
        status = cluster.wait_state(worker, "paused")
        assert status["steps"]["engine"]["state"] == "due"
        assert "paused since" in worker.run("systemctl", "status", "nodeagent").stdout
        shown = worker.run("nodeagent", "status", check=False)
        assert shown.returncode == 3
        assert "NO CHANGES ARE APPLIED: paused since" in shown.stdout

        def told() -> bool | Waiting:
            found = checks(server, worker.name)
            return "disks are slow" in found["nodeagent"]["Output"] or Waiting(found)

        wait_until(told, 60, "Consul to show the pause")
        found = checks(server, worker.name)
        assert [found[name]["Status"] for name in ("nodeagent", "docker-engine")] == [
            "warning",
            "passing",
        ]
        refused = worker.run("nodeagent", "apply", check=False)
        assert (refused.returncode, "sudo nodeagent resume" in refused.stderr) == (3, True)
        planned = worker.run("nodeagent", "plan").stdout
        assert planned.startswith("NO CHANGES ARE APPLIED: paused since")
        assert "daemon.json" in planned

        worker.reboot(180)
        status = cluster.wait_state(worker, "paused")
        assert worker.read(OPTIONS) == "{}\n"
        worker.run("nodeagent", "resume")
        assert worker.run("nodeagent", "apply", timeout_s=320).returncode == 0
    finally:
        worker.run("nodeagent", "resume", check=False)
        cluster.wait_ready(pair)
    assert json.loads(worker.read(OPTIONS)) == json.loads(right)
    assert started(worker), "the owner's container has come back with the machine"


CLONE = {"worker2": "10.10.0.22"}
NODE_ID = paths.CONSUL_DATA / "node-id"


def identities(machine: Machine) -> list[str]:
    """All by which a member is told from the others; Consul's node-id last."""
    files = [paths.NODE_TOKEN, paths.IDENTITY, NODE_ID]
    texts = [cluster.inside(machine, str(path)).read_text("utf-8") for path in files]
    return [str(cluster.swarm(machine)["NodeID"]), *texts]


def state(machine: Machine) -> tuple[object, ...]:
    """What must not change in a member's life, whatever is made of its disk."""
    return cluster.consul_pid(machine), engine_pid(machine), *identities(machine)


def assert_never_blinked(machine: Machine, before: list[str]) -> None:
    """With what its agent had said before."""
    said = machine.journal("nodeagent").splitlines()
    assert said[: len(before)] == before
    assert [line for line in said[len(before) :] if ": ready" not in line] == []
    cluster.wait_ready([machine], 1)


def test_a_clone_joins_as_itself_and_leaves_while_the_original_runs(
    lab: Lab, pair: list[Machine]
) -> None:
    original = pair[1]
    before = state(original)
    copy = clone(lab, original, *next(iter(CLONE.items())))
    said_before = original.journal("nodeagent").splitlines()
    copy.boot()
    try:
        cluster.wait_ready([copy])
        assert copy.read("/etc/machine-id") == original.read("/etc/machine-id")
        # Process ids say nothing here: two machines that boot alike may give out the same.
        theirs, its_own = identities(original), identities(copy)
        assert all(one != other for one, other in zip(theirs, its_own, strict=True))
        aside = paths.QUARANTINE / "1" / NODE_ID.relative_to(paths.STATE)
        assert cluster.inside(copy, str(aside)).read_text("utf-8") == theirs[-1]
        assert_one_swarm([*pair, copy])
        found = json.loads(cluster.ask_consul(pair[0], "catalog/nodes"))
        assert {each["Node"]: each["Address"] for each in found} == {**cluster.PAIR, **CLONE}
        assert state(original) == before
        assert_never_blinked(original, said_before)

        engine = engine_pid(copy)
        copy.sh("nodeagent leave", timeout_s=120)
        assert engine_pid(copy) == engine
        assert_has_left(copy)
    finally:
        copy.destroy()
    wait_until(lambda: no_trace(pair[0], copy.name), 90, "the clone to be forgotten")


def set_updates(machines: list[Machine], updates: dict[str, Any] | None) -> None:
    for machine in machines:
        cluster.edit_spec(machine, updates=updates)
    cluster.wait_ready(machines)


def of_the_page(**changes: object) -> dict[str, Any]:
    return {**yaml.safe_load(printed("upgrade.md", "window: Sat"))["updates"], **changes}


def this_hour() -> str:
    """A window that opened a quarter of an hour ago, in UTC."""
    begin, end = (time.gmtime(time.time() + seconds) for seconds in (-900, 2700))
    return time.strftime("%a %H:%M-", begin) + time.strftime("%H:%M", end)


def test_in_the_window_the_worker_is_updated_and_the_only_server_is_not(
    pair: list[Machine],
) -> None:
    """No reboot, as the spec says; the worker is paused again, and its own container has stayed."""
    server, worker = pair
    server.sh(f"docker node update --availability pause {worker.name}")
    worker.sh(f"docker run --detach --restart always --name own {cluster.BOX_IMAGE} sleep 9999")
    boot = worker.read(str(paths.BOOT_ID))
    set_updates(pair, of_the_page(window="never", packages=["security"]))
    wait_due(server, pair, LIBRARY)
    last_slot = update_slot(server)["number"]
    set_updates(pair, of_the_page(window=this_hour(), packages=["security"], reboot="never"))
    wait_slot_released(server, last_slot)
    assert (version(server, LIBRARY), version(worker, LIBRARY)) == ("1", "2")
    assert f"drain {worker.name}" in server.journal("nodeagent")
    assert cluster.swarm_nodes(server)[worker.name]["Availability"] == "Pause"
    assert worker.sh("docker ps --format {{.Names}}") == "own"
    assert worker.read(str(paths.BOOT_ID)) == boot
    assert "to start now:" in server.sh("nodeagent update", timeout_s=120)
    assert update_slot(server)["node"] == ""
    server.sh(f"docker node update --availability active {worker.name}")
