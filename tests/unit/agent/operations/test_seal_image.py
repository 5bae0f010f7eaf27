"""What is sealed can be cloned: the clones join as themselves, and nothing baked in is lost."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from nodeagent.agent.operations import seal_image, spec_from_running_cluster
from nodeagent.agent.steps.consul import run_consul as consul
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.machine.model import Interface, Unit
from tests.unit.agent.reporting.test_status import assert_fits
from tests.unit.branches import Killed, killer
from tests.unit.clusters.classic import CLASSIC_ENGINE, classic_cluster
from tests.unit.clusters.native import assert_one_swarm, cluster, converge
from tests.unit.expect import assert_golden
from tests.unit.fakes import SPEC, SWARM_STATE, Machine, World, make_spec

PROVISION = Path(__file__).parents[4] / "packer/provision.sh"
Out = pytest.CaptureFixture[str]

# What the machine around a node has of its own.
OF_THE_SYSTEM = {
    "/etc/ssh/ssh_host_ed25519_key": "key",
    "/etc/ssh/sshd_config": "owner's",
    "/root/.ssh/authorized_keys": "ssh-ed25519 …",
    "/home/admin/.ssh/authorized_keys": "ssh-ed25519 …",
    "/var/lib/cloud/instances/1234/user-data.txt": "#cloud-config",
    "/var/lib/cloud/seed/nocloud/user-data": "owner's",
    "/var/log/journal/1234/system.journal": "",
    "/var/log/cloud-init.log": "",
    "/var/log/nginx/access.log": "owner's",
    "/var/lib/dbus/machine-id": "1234",
    str(paths.CLOUD_INIT_SCRIPT): "#!/bin/sh",
    "/var/lib/docker/engine-id": "1234",
    "/var/lib/docker/network/files/local-kv.db": "",
    "/var/lib/systemd/random-seed": "",
    str(paths.ORIGINALS / "secrets.json.0123abcd"): "{}",
    str(paths.ENGINE_KEY): "{}",
}


def member() -> Machine:
    """A node of a living cluster, with the things that any machine has."""
    world = World()
    machine = world.machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    converge(world)
    machine.files.texts |= {Path(path): text for path, text in OF_THE_SYSTEM.items()}
    machine.files.write(paths.SPEC, "role: server\n", 0o600)
    return machine


def left(machine: Machine) -> list[str]:
    """What must not be cloned and is on this machine still."""
    return [str(leftover.path) for leftover in seal_image.leftovers(machine.host)]


def test_killed_after_every_change_a_second_seal_finishes() -> None:
    original = member()
    after, died = 0, True
    while died:
        machine = original.world.copy().machines[original.name]
        kept = {
            path: machine.files.texts[path]
            for path in (paths.DAEMON_JSON, paths.ENGINE_RECORD, Path("/etc/ssh/sshd_config"))
        }
        try:
            seal_image.seal(machine.host, force=True, apply=killer(after))
            died = False
        except Killed:
            seal_image.seal(machine.host, force=True)
        assert left(machine) == []
        assert kept.items() <= machine.files.texts.items()
        assert machine.files.texts[paths.MACHINE_ID] == "", "the file stays"
        assert machine.files.exists(paths.CONSUL_BINARY)
        for name in (paths.AGENT_UNIT, paths.ENGINE_UNIT, paths.CONSUL_UNIT):
            unit = machine.systemd.unit(name)
            assert (unit.active, unit.enabled) == ("inactive", "enabled")
        after += 1
    assert after > 20, "the run has become so short that this test says nothing"


def test_sealing_keeps_what_is_the_owners() -> None:
    machine = member()
    seal_image.seal(machine.host, force=True)
    owners = {path for path, text in OF_THE_SYSTEM.items() if text == "owner's"}
    assert owners == {path for path in OF_THE_SYSTEM if Path(path) in machine.files.texts}


def test_networks_of_the_owners_stay_for_the_containers_that_are_in_them() -> None:
    machine, store = member(), Path("/var/lib/docker/network/files/local-kv.db")
    machine.program.stored_networks = ("bridge", "docker_gwbridge", "host", "logs", "none")
    seal_image.seal(machine.host, force=True)
    assert left(machine) == []
    assert machine.files.exists(store)
    machine.program.stored_networks = ("bridge", "host", "none")
    assert left(machine) == [str(store)]


def baked() -> tuple[World, Machine]:
    """A machine that has an Engine and the program, was never a node, and was baked."""
    world = cluster(workers=0)
    machine = world.machine(make_spec("worker"), "10.10.0.23")
    machine.files.remove(paths.SECRETS)
    seal_image.bake(make_spec(), machine.host)
    return world, machine


def test_a_machine_without_a_network_is_not_baked(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = cluster(workers=0).machine(make_spec("worker"), "10.10.0.23")
    loopback = (Interface("lo", "127.0.0.1/8"),)
    monkeypatch.setattr(machine.host.network, "interfaces", lambda: loopback)
    with pytest.raises(RefusedError, match="no IPv4 address but the loopback's"):
        seal_image.bake(make_spec(), machine.host)


def test_a_first_boot_from_an_image_downloads_and_restarts_nothing() -> None:
    world, source = baked()
    seal_image.seal(source.host)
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
    seal_image.bake(
        make_spec(consul=f"{{archive: /media/consul.tar, sha256: {digest}}}"), machine.host
    )
    machine.images.registry.clear()
    state = consul.observe(machine.spec, machine.host)
    assert consul.install_image_or_binary(machine.spec, state) is None
    assert spec_from_running_cluster._image_archive(machine.spec.consul, machine.host) == digest


def test_the_image_of_a_classic_swarm_is_baked_in() -> None:
    world = classic_cluster(workers=1)
    machine = world.machine(make_spec("worker"), "10.10.0.23")
    machine.program.installed_version = CLASSIC_ENGINE
    seal_image.bake(make_spec(), machine.host)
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
    seal_image.bake(make_spec(), machine.host, lambda change, _: changes.append(str(change)))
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
    assert machine.clock.t - began > seal_image.BAKE_TIMEOUT_S
    assert "could not pull hashicorp/consul:2.1: 404" in capfd.readouterr().err


def test_clones_of_a_sealed_machine_join_as_themselves() -> None:
    world = cluster(workers=3)
    source = world.machines["worker23"]
    seal_image.seal(source.host)
    clones = [world.clone(source, f"worker{number}", f"10.10.0.{number}") for number in (24, 25)]
    del world.machines["worker23"]
    for clone in clones:
        clone.files.texts[paths.MACHINE_ID] = f"made at the first boot of {clone.name}\n"
        clone.files.write(
            paths.SECRETS, world.machines["worker21"].files.texts[paths.SECRETS], 0o600
        )
        clone.boot()
    converge(world)
    assert world.duplicate_starts == []
    assert len({clone.consul.node_id for clone in clones}) == len(clones)
    assert not any(clone.files.exists(paths.QUARANTINE) for clone in clones), "nothing was copied"


@pytest.mark.parametrize(
    ("path", "text", "fix"),
    [
        pytest.param(paths.IDENTITY, "{}", "nodeagent leave", id="node"),
        pytest.param(SWARM_STATE, "{}", "docker swarm leave", id="the-owners-swarm"),
        pytest.param(paths.SECRETS, '{"cluster_key": "…"}', "keep one elsewhere", id="last-key"),
        pytest.param(paths.RECOVERY_COPIES / "1/raft.db", "", "move it away", id="recovered"),
    ],
)
def test_seal_refuses_to_lose_what_nobody_gave_up(path: Path, text: str, fix: str) -> None:
    machine = World().machine(member().spec, "10.10.0.11")
    machine.files.remove(paths.SECRETS)
    machine.files.write(path, text, 0o600)
    before = dict(machine.files.texts)
    with pytest.raises(RefusedError, match=fix):
        seal_image.seal(machine.host)
    assert machine.files.texts == before
    assert machine.systemd.unit(paths.ENGINE_UNIT).is_active
    seal_image.seal(machine.host, force=True)
    assert left(machine) == []


def test_all_that_would_be_lost_is_named_at_once() -> None:
    machine = member()
    machine.files.write(paths.RECOVERY_COPIES / "1/raft.db", "", 0o600)
    with pytest.raises(RefusedError, match=r"nodeagent leave; .*/cold .*; .* cluster's key"):
        seal_image.seal(machine.host)


def test_a_program_that_cannot_do_its_work_spoils_nothing(machine: Machine, capfd: Out) -> None:
    machine.systemd.failing_commands["journalctl"] = "Unknown option --relinquish-var"
    assert main(["seal"]) == Exit.OK
    assert "Unknown option" in capfd.readouterr().err
    assert left(machine) == []


def test_an_engine_with_another_data_root_is_inspected_there(machine: Machine) -> None:
    machine.files.write(paths.DAEMON_JSON, '{"data-root": "/srv/docker"}', 0o644)
    machine.files.write(Path("/srv/docker") / native_or_classic.SWARM_STATE, "{}", 0o600)
    assert "/srv/docker/swarm/docker-state.json" in left(machine)


@pytest.mark.parametrize("root", [None, "/mnt"], ids=["this-machine", "mounted"])
def test_every_leftover_is_named_with_its_reason_and_its_fix(
    root: str | None, machine: Machine, capfd: Out
) -> None:
    node = member()
    texts = {Path(f"{root or ''}{path}"): text for path, text in node.files.texts.items()}
    machine.files.texts, machine.files.links, machine.files.directories = texts, {}, set()
    options = ["--root", root] if root else []
    assert main(["verify-image", *options]) == Exit.BLOCKED
    text = capfd.readouterr().out
    assert_golden(f"verify-image{'.mounted' if root else ''}.txt", text)
    machine.files.texts = texts
    assert main(["verify-image", "--json", *options]) == Exit.BLOCKED
    report = json.loads(capfd.readouterr().out)
    assert_fits(report, "image.schema.json")
    assert len(report["leftovers"]) == len(text.splitlines()) - 1


def test_a_sealed_machine_has_no_leftovers(machine: Machine, capfd: Out) -> None:
    assert main(["seal"]) == Exit.OK
    capfd.readouterr()
    before = dict(machine.files.texts)
    assert main(["verify-image"]) == Exit.OK
    assert capfd.readouterr().out == "fit to be cloned\n"
    assert machine.files.texts == before


@pytest.mark.usefixtures("machine")
def test_a_missing_directory_is_no_clean_image(capfd: Out) -> None:
    assert main(["verify-image", "--root", "/none"]) == Exit.WAITING
    assert "could not chroot into /none" in capfd.readouterr().err


def test_a_directory_without_a_system_is_no_clean_image(machine: Machine, capfd: Out) -> None:
    machine.files.texts, machine.files.links = {Path("/mnt/data/file"): ""}, {}
    machine.files.directories = set()
    assert main(["verify-image", "--root", "/mnt"]) == Exit.USAGE
    assert "/mnt has no /etc: mount the image's root file system there" in capfd.readouterr().err
