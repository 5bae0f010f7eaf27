"""What is sealed can be cloned: the clones join as themselves, and nothing baked in is lost."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nodeagent.agent.operations import images
from nodeagent.agent.steps import swarm_mode
from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.branches import Killed, killer
from tests.unit.clusters.native import cluster, converge
from tests.unit.expect import assert_golden
from tests.unit.fakes import SWARM_STATE, Machine, World, make_spec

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
    return [str(leftover.path) for leftover in images.leftovers(machine.host)]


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
            images.seal(machine.host, force=True, apply=killer(after))
            died = False
        except Killed:
            images.seal(machine.host, force=True)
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
    images.seal(machine.host, force=True)
    owners = {path for path, text in OF_THE_SYSTEM.items() if text == "owner's"}
    assert owners == {path for path in OF_THE_SYSTEM if Path(path) in machine.files.texts}


def test_networks_of_the_owners_stay_for_the_containers_that_are_in_them() -> None:
    machine, store = member(), Path("/var/lib/docker/network/files/local-kv.db")
    machine.program.stored_networks = ("bridge", "docker_gwbridge", "host", "logs", "none")
    images.seal(machine.host, force=True)
    assert left(machine) == []
    assert machine.files.exists(store)
    machine.program.stored_networks = ("bridge", "host", "none")
    assert left(machine) == [str(store)]


def test_clones_of_a_sealed_machine_join_as_themselves() -> None:
    world = cluster(workers=3)
    source = world.machines["worker23"]
    images.seal(source.host)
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
        pytest.param(
            paths.RECOVERY_COPIES / "1/raft.db", "", "recover saved: move it", id="recovered"
        ),
    ],
)
def test_seal_refuses_to_lose_what_nobody_gave_up(path: Path, text: str, fix: str) -> None:
    machine = World().machine(member().spec, "10.10.0.11")
    machine.files.remove(paths.SECRETS)
    machine.files.write(path, text, 0o600)
    before = dict(machine.files.texts)
    with pytest.raises(RefusedError, match=fix):
        images.seal(machine.host)
    assert machine.files.texts == before
    assert machine.systemd.unit(paths.ENGINE_UNIT).is_active
    images.seal(machine.host, force=True)
    assert left(machine) == []


def test_all_that_would_be_lost_is_named_at_once() -> None:
    machine = member()
    machine.files.write(paths.RECOVERY_COPIES / "1/raft.db", "", 0o600)
    with pytest.raises(RefusedError, match=r"nodeagent leave; .*/cold .*; .* cluster's key"):
        images.seal(machine.host)


def test_a_program_that_cannot_do_its_work_spoils_nothing(machine: Machine, capfd: Out) -> None:
    machine.systemd.failing_commands["journalctl"] = "Unknown option --relinquish-var"
    assert main(["seal"]) == Exit.OK
    assert "Unknown option" in capfd.readouterr().err
    assert left(machine) == []


def test_an_engine_with_another_data_root_is_inspected_there(machine: Machine) -> None:
    machine.files.write(paths.DAEMON_JSON, '{"data-root": "/srv/docker"}', 0o644)
    machine.files.write(Path("/srv/docker") / swarm_mode.SWARM_STATE, "{}", 0o600)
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
