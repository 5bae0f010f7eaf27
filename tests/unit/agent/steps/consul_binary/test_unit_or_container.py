"""What runs Consul, and how a node goes over from the System Engine to systemd, and back."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import consul, consul_binary
from nodeagent.agent.steps.consul_binary import recorded_archive
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from tests.unit.branches import Killed
from tests.unit.clusters.classic import classic_cluster
from tests.unit.clusters.native import assert_one_swarm, cluster, converge, cycle
from tests.unit.fakes import Machine, World
from tests.unit.variants import full


def runtimes(world: World) -> set[str]:
    return {machine.spec.consul.runtime for machine in world.machines.values()}


def made_by_an_older_release() -> World:
    """A cluster with a worker, whose Consul is in the System Engine everywhere."""
    world = cluster(workers=1)
    for machine in world.machines.values():
        machine.systemd.enable(paths.SYSTEM_ENGINE_UNIT)
    assert runtimes(world) == {"container"}
    return world


def reboot(machine: Machine) -> None:
    machine.lose_power()
    machine.boot()


def test_a_native_swarms_nodes_have_one_engine() -> None:
    world = cluster(workers=1)
    converge(world)
    assert runtimes(world) == {"unit"}
    for machine in world.machines.values():
        assert machine.systemd.unit(paths.CONSUL_UNIT).enabled == "enabled"
        assert not machine.systemd.unit(paths.SYSTEM_ENGINE_UNIT).is_active


def test_a_damaged_record_of_the_archive_is_written_again() -> None:
    world = cluster(workers=0)
    converge(world)
    machine = world.machines["server11"]
    record = machine.files.read(paths.CONSUL_ARCHIVE)
    _, digest = recorded_archive(machine.host)
    spec = replace(machine.spec, consul=replace(machine.spec.consul, sha256=digest))
    machine.files.write(paths.CONSUL_ARCHIVE, "{", 0o600)
    plan = consul_binary.install_image_or_binary(spec, consul.observe(spec, machine.host))
    [write] = plan.changes
    write.apply(machine.host)
    assert machine.files.read(paths.CONSUL_ARCHIVE) == record
    assert consul_binary.install_image_or_binary(spec, consul.observe(spec, machine.host)) is None


def test_a_classic_swarms_containers_have_theirs_and_consul_is_one_of_them() -> None:
    world = classic_cluster(workers=1)
    converge(world)
    assert runtimes(world) == {"container"}
    for machine in world.machines.values():
        assert machine.system_engine.has_running("consul")
        assert machine.systemd.unit(paths.SYSTEM_ENGINE_UNIT).enabled == "enabled"
        reboot(machine)
    converge(world)
    assert runtimes(world) == {"container"}


def test_consul_leaves_the_system_engine_with_the_next_boot() -> None:
    world = made_by_an_older_release()
    converge(world)
    for machine in world.machines.values():
        assert machine.system_engine.has_running("consul")
        lives = machine.consul_lives
        machine.images.registry.clear()
        for _ in range(3):
            assert cycle(machine).made_changes == 0
        assert machine.consul_lives == lives, "nobody restarts what may lead the cluster"
        reboot(machine)
        converge(world)
        assert machine.systemd.unit(paths.CONSUL_UNIT).is_active
        assert not machine.systemd.unit(paths.SYSTEM_ENGINE_UNIT).is_active
    assert runtimes(world) == {"unit"}
    assert_one_swarm(world)


@pytest.mark.parametrize(
    ("adapter", "method"),
    [
        ("system_engine", "save_image"),
        ("images", "unpack_program"),
        ("systemd", "execute"),
        ("systemd", "disable_without_stop"),
    ],
)
@pytest.mark.parametrize("death", [full("agent"), "power"])
def test_the_move_out_of_the_system_engine_finishes_though_killed(
    adapter: str, method: str, death: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = made_by_an_older_release()
    worker = world.machines["worker21"]

    def die(*_arguments: object) -> None:
        raise Killed

    monkeypatch.setattr(getattr(worker, adapter), method, die)
    with pytest.raises(Killed):
        converge(world)
    monkeypatch.undo()
    if death == "power":
        reboot(worker)
    converge(world)
    assert worker.system_engine.has_running("consul")
    for _ in range(2):
        reboot(worker)
        converge(world)
    assert worker.spec.consul.runtime == "unit"


def test_a_new_program_that_needs_its_image_replaces_the_running_one() -> None:
    world = cluster(workers=1)
    converge(world)
    machine, newer = world.machines["worker21"], "hashicorp/consul:1.99"
    program = str(paths.CONSUL_BINARY.parent / "new/consul")
    machine.systemd.failing_commands[program] = "cannot execute: required file not found"
    machine.images.registry.add(newer)
    machine.spec = replace(machine.spec, consul=replace(machine.spec.consul, image=newer))
    converge(world)
    converge(world)  # the next round chooses the runtime
    assert machine.system_engine.has_running("consul")
    assert not machine.systemd.unit(paths.CONSUL_UNIT).is_active


def test_a_round_that_has_not_seen_the_system_engine_start_is_made_good() -> None:
    world = cluster(workers=1)
    converge(world)
    machine = world.machines["worker21"]
    former_spec = machine.spec
    machine.systemd.start(paths.SYSTEM_ENGINE_UNIT)
    run_cycle(former_spec, machine.host, STEPS, lambda _: None)
    assert machine.systemd.unit(paths.CONSUL_UNIT).is_active
    converge(world)
    assert machine.system_engine.has_running("consul")
    assert not machine.systemd.unit(paths.CONSUL_UNIT).is_active


def test_a_program_that_needs_its_image_stays_with_it() -> None:
    world = cluster(workers=1)
    machine = world.machines["worker21"]
    program = str(paths.CONSUL_BINARY.parent / "new/consul")
    machine.systemd.failing_commands[program] = "cannot execute: required file not found"
    converge(world)
    assert machine.system_engine.has_running("consul")
    reboot(machine)
    converge(world)
    assert machine.system_engine.has_running("consul")
    assert world.machines["server11"].spec.consul.runtime == "unit"


def test_where_the_move_cannot_be_prepared_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    world = made_by_an_older_release()
    machine = world.machines["server11"]

    def refuse(_image: str, _archive: object) -> None:
        raise HostError("save an image of", "the System Engine", "no space left on device")

    monkeypatch.setattr(machine.system_engine, "save_image", refuse)
    converge(world)
    assert cycle(machine).is_ready
    reboot(machine)
    converge(world)
    assert machine.system_engine.has_running("consul")
    monkeypatch.undo()
    for _ in range(2):
        reboot(machine)
        converge(world)
    assert machine.spec.consul.runtime == "unit"


@pytest.mark.parametrize("runtime", ["unit", "container"])
def test_another_image_with_the_digest_of_the_old_ones_file(runtime: str) -> None:
    """User-data that a server made names the file, and its owner edits the image alone."""
    world = cluster() if runtime == "unit" else classic_cluster()
    converge(world)
    worker = next(machine for machine in world.machines.values() if not machine.spec.is_server)
    digest, newer = "ab" * 32, "hashicorp/consul:1.99"
    old_file = f"{worker.spec.consul.image} as a file"
    worker.files.write(paths.IMAGES / digest, old_file, 0o600)
    worker.images.registry.add(newer)
    consul = replace(worker.spec.consul, image=newer, sha256=digest)
    worker.spec = replace(worker.spec, consul=consul)
    converge(world)
    if runtime == "unit":
        assert (worker.files.read(paths.CONSUL_BINARY_SOURCE) or "").startswith(newer)
    else:
        container = worker.system_engine.container("consul")
        assert container is not None
        assert newer in worker.system_engine.images
