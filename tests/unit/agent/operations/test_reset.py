"""After `reset` the machine is what it was: whole machines, killed after every change."""

from __future__ import annotations

from dataclasses import replace
from importlib import resources
from pathlib import Path

import pytest

from nodeagent.agent import leave
from nodeagent.agent.boot import QUARANTINE_DIRECTORY_NAME
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.operations.reset import refuse_losses, reset
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import dns
from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.machine.model import ContainerState
from tests.unit.branches import Apply, Killed, killed_at_each_change
from tests.unit.clusters.classic import CLASSIC_ENGINE, MAX_ROUNDS
from tests.unit.fakes import Machine, World, make_spec
from tests.unit.variants import full

SPEC = (
    "cluster: demo\nrole: server\nservers: 1\naddress: 10.10.0.0/16\njoin: []\n"
    "swarm: {mode: auto}\n"
)
OWNERS = '{"insecure-registries": ["registry.example:5000"],\n\n   "debug": false }\n'


def installed(*, resolved: bool = True) -> tuple[Machine, dict[Path, str]]:
    """A machine of an owner's own, and what was on it before the program came."""
    spec = make_spec(servers=1, join="[]", swarm="{mode: native}")
    machine = World().machine(spec, "10.10.0.11")
    machine.files.remove(paths.SECRETS)
    machine.files.write(paths.DAEMON_JSON, OWNERS, 0o640)
    if not resolved:
        machine.files.remove(dns.RESOLV_CONF)
        machine.files.write(dns.RESOLV_CONF, "nameserver 192.0.2.1\n", 0o644)
        machine.files.remove(dns.STUB_RESOLV_CONF)
    before = dict(machine.files.texts)
    key = Machine(machine.world, spec, machine.name, machine.address).files.texts[paths.SECRETS]
    machine.files.write(paths.SECRETS, key, 0o600)
    machine.files.write(paths.SPEC, SPEC, 0o600)
    machine.files.write(paths.METRICS, "", 0o644)
    machine.files.write(paths.CLOUD_INIT_SCRIPT, "#!/bin/sh\n", 0o755)
    for unit in (resources.files("nodeagent") / "data/systemd").iterdir():
        machine.files.write(paths.UNITS / unit.name, unit.read_text("utf-8"), 0o644)
    for path in paths.SHELL_FILES:
        machine.files.write(path, "", 0o644)
    machine.files.write(paths.LAUNCHER, "#!/usr/bin/python3\n", 0o755)
    machine.files.link(paths.COMMAND, paths.LAUNCHER)
    return machine, before


def works(machine: Machine) -> None:
    for _ in range(4):
        cycle = run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
    assert cycle.is_ready, cycle.message


def left(machine: Machine) -> None:
    steps = (leave.leave_step(without_quorum=True),)
    assert run_cycle(machine.spec, machine.host, steps, lambda _: None).is_ready


def lasting(machine: Machine) -> dict[Path, str]:
    return {path: text for path, text in machine.files.texts.items() if path.parts[1] != "run"}


def assert_as_before(machine: Machine, before: dict[Path, str]) -> None:
    assert lasting(machine) == {
        path: text for path, text in before.items() if "run" not in path.parts
    }
    assert machine.files.links.keys() <= {dns.RESOLV_CONF}
    assert not machine.files.exists(paths.RUN)
    assert machine.engine.swarm_id == ""
    assert machine.engine.runs_with == OWNERS
    assert machine.system_engine.images == set(), "which outlive its data in containerd"
    ours = (unit.name for unit in (resources.files("nodeagent") / "data/systemd").iterdir())
    units = [machine.systemd.unit(name) for name in ours]
    assert not [unit for unit in units if unit.active == "active" or unit.enabled == "enabled"]
    assert machine.network.rules() == ()
    assert not machine.network.has_dns_address


@pytest.mark.parametrize("resolved", [True, full(False)], ids=["resolved", "resolv-conf"])
@pytest.mark.parametrize("how", [full("left"), "forced"])
def test_killed_after_every_change_a_second_reset_finishes(how: str, resolved: bool) -> None:
    def scenario(apply: Apply) -> None:
        machine, before = installed(resolved=resolved)
        works(machine)
        if how == "left":
            left(machine)
        machine.systemd.disable(paths.AGENT_UNIT)
        machine.engine.own_containers = {"plain": "running", "stopped": "exited"}
        try:
            reset(machine.host, lambda _: None, apply)
        except Killed:
            assert machine.files.exists(paths.LAUNCHER), "the program goes last of all"
        assert reset(machine.host, lambda _: None).is_ready
        assert_as_before(machine, before)
        assert machine.engine.own_containers == {"plain": "running", "stopped": "exited"}

    changes = killed_at_each_change(scenario)
    assert changes > 30, "the run has become so short that this test says nothing"


def test_closed_ports_need_no_leader_to_be_opened() -> None:
    """As when all servers are reset at once."""
    machine, before = installed()
    works(machine)
    machine.files.write(paths.SPEC, f"{SPEC}ports: {{cluster: closed}}\n", 0o600)
    machine.systemd.disable(paths.AGENT_UNIT)
    machine.systemd.disable(paths.CONSUL_UNIT)
    cycle = reset(machine.host, lambda _: None)
    assert cycle.is_ready, cycle.message
    assert_as_before(machine, before)


@pytest.mark.parametrize("how", ["left", "forced"])
def test_of_a_classic_swarm_nothing_is_left(how: str) -> None:
    machine, before = installed()
    machine.program.installed_version = CLASSIC_ENGINE
    machine.spec = replace(machine.spec, swarm=replace(machine.spec.swarm, mode="auto"))
    for _ in range(MAX_ROUNDS):
        cycle = run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
        machine.clock.t += 10
    assert cycle.is_ready, cycle.message
    assert machine.engine.store
    if how == "left":
        left(machine)
    for location in (Path("/var/lib/docker"), paths.ENGINE_KEY.parent):
        machine.files.write(
            location / QUARANTINE_DIRECTORY_NAME / "1" / "key", "of a disk that was copied", 0o600
        )
    assert reset(machine.host, lambda _: None).is_ready
    assert_as_before(machine, before)
    assert machine.engine.store == {}
    assert machine.systemd.port is None


def test_a_node_that_has_left_is_reset_without_docker() -> None:
    machine, _ = installed()
    works(machine)
    left(machine)
    machine.systemd.failing_units[paths.SYSTEM_ENGINE_UNIT] = ("dockerd: not found",)
    assert reset(machine.host, lambda _: None).is_ready
    assert not machine.files.exists(paths.STATE)


def test_the_swarm_of_an_owner_is_theirs() -> None:
    machine, _ = installed()
    machine.engine.swarm_init(machine.address, {})
    for _ in range(3):
        assert not run_cycle(machine.spec, machine.host, STEPS, lambda _: None).is_ready
    own = machine.engine.swarm_id
    assert reset(machine.host, lambda _: None).is_ready
    assert machine.engine.swarm_id == own


def test_a_swarm_that_the_owner_joined_later_stays_theirs() -> None:
    machine, _ = installed()
    works(machine)
    machine.engine.swarm_leave()
    machine.engine.swarm_init(machine.address, {})
    own = machine.engine.swarm_id
    assert reset(machine.host, lambda _: None).is_ready
    assert machine.engine.swarm_id == own


def test_a_container_that_an_older_release_has_left_behind_goes_too() -> None:
    """It would start with the System Engine, which has to remove the images."""
    machine, before = installed()
    machine.systemd.enable(paths.SYSTEM_ENGINE_UNIT)
    works(machine)
    machine.lose_power()
    machine.boot()
    works(machine)
    assert machine.systemd.unit(paths.CONSUL_UNIT).is_active
    assert "consul" in machine.system_engine.containers
    machine.systemd.disable(paths.AGENT_UNIT)
    assert reset(machine.host, lambda _: None).is_ready
    assert machine.system_engine.containers == {}
    assert_as_before(machine, before)


def test_reset_works_without_consul() -> None:
    machine, before = installed()
    works(machine)
    machine.system_engine.end("consul")
    machine.system_engine.containers["consul"] = ContainerState("damaged", "dead")
    machine.systemd.disable(paths.AGENT_UNIT)
    assert reset(machine.host, lambda _: None).is_ready
    assert_as_before(machine, before)


def test_a_part_that_fails_keeps_the_rest() -> None:
    machine, _ = installed()
    works(machine)
    machine.files.write(paths.DAEMON_JSON, "{", 0o644)
    cycle = reset(machine.host, lambda _: None)
    assert cycle.is_blocked
    assert "correct /etc/docker/daemon.json" in cycle.message
    assert machine.files.exists(paths.STATE), "the owner's file is kept there"


def test_reset_requires_options_for_what_would_be_lost() -> None:
    machine, _ = installed()
    refuse_losses(machine.host, force=False, drop_secrets=True)
    with pytest.raises(RefusedError, match="reset --drop-secrets"):
        refuse_losses(machine.host, force=False, drop_secrets=False)
    works(machine)
    machine.files.write(paths.RECOVERY_COPIES / "1/raft.db", "", 0o600)
    with pytest.raises(RefusedError) as refused:
        refuse_losses(machine.host, force=False, drop_secrets=False)
    assert str(refused.value) == (
        "this node is still a member of its cluster: nodeagent leave; "
        "this node has the Swarm's state, and no other manager of that Swarm answers: "
        "add another server; "
        "/var/lib/nodeagent/cold may be the last copy of the data that recover saved: move it; "
        "/etc/nodeagent/secrets.json may be the last copy of the cluster's key: keep one elsewhere;"
        " or, if nobody needs any of it: nodeagent reset --force --drop-secrets"
    )
    refuse_losses(machine.host, force=True, drop_secrets=True)
    machine.files.write(paths.SECRETS, '{"gossip_key": "…"}', 0o600)
    refuse_losses(machine.host, force=True, drop_secrets=False)


def test_a_command_of_the_owners_stays() -> None:
    machine, _ = installed()
    machine.files.remove(paths.COMMAND)
    machine.files.write(paths.COMMAND, "an owner's own\n", 0o755)
    reset(machine.host, lambda _: None)
    assert machine.files.read(paths.COMMAND) == "an owner's own\n"
    assert not machine.files.exists(paths.PROGRAM)
