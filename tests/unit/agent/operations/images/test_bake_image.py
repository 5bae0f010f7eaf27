"""What `bake` prepares, so that a first boot downloads nothing and restarts nothing."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
from pathlib import Path

import pytest

from nodeagent.agent.operations import images, user_data
from nodeagent.agent.steps import consul, consul_binary
from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.machine.model import Interface, Unit
from tests.unit.agent.operations.images.test_seal_image import left
from tests.unit.clusters.classic import CLASSIC_ENGINE, classic_cluster
from tests.unit.clusters.native import assert_one_swarm, cluster, converge
from tests.unit.fakes import SPEC, Machine, World, make_spec

PROVISION = Path(__file__).parents[5] / "packer/provision.sh"
Out = pytest.CaptureFixture[str]


def baked() -> tuple[World, Machine]:
    """A machine that has an Engine and the program, was never a node, and was baked."""
    world = cluster(workers=0)
    machine = world.machine(make_spec("worker"), "10.10.0.23")
    machine.files.remove(paths.SECRETS)
    images.bake(make_spec(), machine.host)
    return world, machine


def test_a_machine_without_a_network_is_not_baked(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = cluster(workers=0).machine(make_spec("worker"), "10.10.0.23")
    loopback = (Interface("lo", "127.0.0.1/8"),)
    monkeypatch.setattr(machine.host.network, "interfaces", lambda: loopback)
    with pytest.raises(RefusedError, match="only a loopback IPv4 address"):
        images.bake(make_spec(), machine.host)


def test_a_first_boot_from_an_image_downloads_and_restarts_nothing() -> None:
    world, source = baked()
    images.seal(source.host)
    assert left(source) == []
    key = world.machines["server12"].files.texts[paths.SECRETS]
    clones = [
        world.clone(source, f"server{number}", f"10.10.0.{number}") for number in (24, 25, 26)
    ]
    world.machines = {clone.name: clone for clone in clones}
    for clone in clones:
        clone.spec = make_spec(join="[10.10.0.24, 10.10.0.25, 10.10.0.26]")
        clone.consul.is_server = True
        clone.files.texts[paths.MACHINE_ID] = f"made at the first boot of {clone.name}\n"
        clone.files.write(paths.SECRETS, key, 0o600)
        clone.images.registry.clear()
        clone.boot()
    converge(world)
    assert_one_swarm(world)
    assert world.duplicate_starts == []
    for clone in clones:
        assert (clone.systemd.restarts, clone.systemd.reboots) == (0, 0)


def test_a_clones_spec_need_not_say_where_the_baked_image_came_from() -> None:
    world = cluster(workers=0)
    machine = world.machine(make_spec("worker"), "10.10.0.23")
    machine.files.remove(paths.SECRETS)
    archive = "hashicorp/consul:1.21 as a file"
    digest = hashlib.sha256(archive.encode()).hexdigest()
    machine.web.contents = {"/media/consul.tar": archive}
    images.bake(make_spec(consul=f"{{archive: /media/consul.tar, sha256: {digest}}}"), machine.host)
    machine.images.registry.clear()
    state = consul.observe(machine.spec, machine.host)
    assert consul_binary.install_image_or_binary(machine.spec, state) is None
    assert user_data._image_archive(machine.spec.consul, machine.host) == digest


def test_the_image_of_a_classic_swarm_is_baked_in() -> None:
    world = classic_cluster(workers=1)
    machine = world.machine(make_spec("worker"), "10.10.0.23")
    machine.program.installed_version = CLASSIC_ENGINE
    images.bake(make_spec(), machine.host)
    assert machine.system_engine.has_image(make_spec().swarm.image)
    assert machine.files.read(paths.SWARM_MODE) is None, "what it becomes is the cluster's to say"


def locked_apt(directory: Path) -> Path:
    """Put an apt-get there whose lists are locked at first, and a sleep that takes no time."""
    directory.mkdir()
    log = directory / "calls"
    for name, text in {
        "apt-get": f'echo "$@" >> {log}; [ "$(grep -c update {log})" -gt 1 ]',
        **dict.fromkeys(("sleep", "dpkg", "systemctl"), "exit 0"),
    }.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)
    return log


def test_python_is_installed_once_apt_is_free_on_a_machine_without_cloud_init(
    tmp_path: Path,
) -> None:
    calls = locked_apt(tmp_path / "bin")
    for name in ("nodeagent", "rm"):
        (calls.parent / name).symlink_to("sleep")
    for name in ("sh", "grep", "timeout", "ln"):
        (calls.parent / name).symlink_to(str(shutil.which(name)))
    apt_get = calls.parent / "apt-get"
    install = f'case "$*" in *python3) ln -s sleep {calls.parent}/python3 ;; esac'
    apt_get.write_text(apt_get.read_text().replace("\n", f"\n{install}\n", 1))
    run = subprocess.run(
        ["sh", PROVISION], env={"PATH": str(calls.parent)}, capture_output=True, timeout=60
    )
    assert run.returncode == 0, run.stderr
    assert [line.split()[-1] for line in calls.read_text().splitlines()] == [
        *("update", "update", "python3", "clean")
    ]


def test_baking_again_changes_nothing() -> None:
    _, machine = baked()
    changes: list[str] = []
    images.bake(make_spec(), machine.host, lambda change, _: changes.append(str(change)))
    assert changes == []


def test_what_a_human_must_fix_ends_the_baking(machine: Machine, spec: Path, capfd: Out) -> None:
    spec.write_text(SPEC.replace("role: server\n", ""))
    machine.systemd.units[paths.ENGINE_UNIT] = Unit("not-found", "inactive")
    assert main(["bake", str(spec)]) == Exit.BLOCKED
    assert "apt-get install docker.io" in capfd.readouterr().err


def test_a_step_that_fails_is_tried_again_for_a_while(
    machine: Machine, spec: Path, capfd: Out
) -> None:
    spec.write_text(SPEC.replace("role: server\n", ""))
    machine.images.registry.clear()
    began = machine.clock.t
    assert main(["bake", str(spec)]) == Exit.WAITING
    assert machine.clock.t - began > images.BAKE_TIMEOUT_S
    assert "could not pull hashicorp/consul:2.1.1: 404" in capfd.readouterr().err
