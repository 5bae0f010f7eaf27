"""However nodeagent gets onto a machine, it runs there the same, and a way that fails says so."""

from __future__ import annotations

import json
import re
import shutil
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodeagent import __version__
from nodeagent.core import paths
from nodeagent.laptop import user_data
from nodeagent.spec import spec
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.installation import (
    GO_ON,
    booted,
    engine_starts,
    from_an_index,
    wait_for,
    while_apt_is_held,
)
from tests.lab.standins import repositories

UNITS = sorted(path.name for path in (cluster.PROJECT / "systemd").iterdir())


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    """The cluster file of a cluster of one; its agent comes as the file of a release."""
    return cluster.cluster_file(lab, cluster="ways", servers=1, join=[])


def unit_pid(machine: Machine, unit: str) -> str:
    pid = machine.run("systemctl", "show", "-P", "MainPID", unit).stdout.strip()
    assert pid != "0", f"{unit} does not run"
    return pid


# -- onto an image that has an Engine

OWNERS_UNIT = "[Unit]\nRequires=docker.service\nAfter=docker.service\n[Service]\n"
OWNERS_UNIT += "Type=oneshot\nRemainAfterExit=yes\nExecStart=true\n"


@pytest.mark.parametrize("use", ["a-unit", "options", "a-container"])
def test_an_engine_that_the_image_uses_does_not_wait_for_its_options(
    lab: Lab, data: dict[str, Any], use: str
) -> None:
    user_data = cluster.user_data(data, "server")
    machine = lab.machine("ways-engine", address="10.10.0.39", user_data=user_data)
    if use == "options":
        machine.write(str(paths.DAEMON_JSON), '{"max-concurrent-downloads": 2}')
    if use == "a-container":
        (machine.volumes / "var/lib/docker/containers" / ("a" * 64)).mkdir(parents=True)
    if use == "a-unit":
        machine.write("/etc/systemd/system/owners.service", OWNERS_UNIT)
        link = machine.root / "etc/systemd/system/multi-user.target.wants/owners.service"
        link.symlink_to("../owners.service")
    with cluster.ready([machine]):
        assert machine.wait_cloud_init()["errors"] == []
        assert engine_starts(machine) == 2
        assert machine.sh("journalctl -b _PID=1").count("Reloading...") == 1, "for `install`"
        if use == "a-unit":
            assert machine.sh("systemctl is-active owners") == "active"


def test_an_unused_engine_starts_once_and_the_system_engine_has_consuls_image(
    lab: Lab, data: dict[str, Any]
) -> None:
    """An older release starts the system Engine, and may have no registry to ask."""
    user_data = cluster.user_data(data, "server")
    machine = lab.machine("ways-back", address="10.10.0.39", user_data=user_data)
    with cluster.ready([machine]):
        assert machine.wait_cloud_init()["errors"] == []
        assert engine_starts(machine) == 1
        assert machine.sh("journalctl -b _PID=1").count("Reloading...") == 1, "for `install`"

        machine.sh(f"systemctl stop nodeagent; systemctl start {paths.SYSTEM_ENGINE_UNIT}")
        listed = "images --format '{{.Repository}}:{{.Tag}}'"
        found = machine.sh(f"docker --host=unix://{paths.SYSTEM_ENGINE_SOCKET} {listed}")
        assert found == data["consul"]["image"]


@pytest.fixture
def held(lab: Lab, data: dict[str, Any]) -> Iterator[Machine]:
    with while_apt_is_held(lab, data) as machine:
        yield machine


def test_a_first_boot_finishes_after_power_is_lost_while_apt_installs_the_engine(
    held: Machine,
) -> None:
    held.kill()
    held.write(GO_ON, "")
    held.boot()
    cluster.wait_ready([held])
    assert held.wait_cloud_init()["errors"] == []
    assert "blocked" not in held.journal("nodeagent")
    assert held.sh("dpkg --audit") == ""


def test_apt_is_killed_with_the_script_and_the_advice_is_followed(held: Machine) -> None:
    held.sh("pkill -KILL --full 'user-data/[b]ootstrap.py'; pkill -KILL --exact 'apt-get|dpkg'")
    held.sh(f"touch {GO_ON}")
    held.sh(wait_for(held, "engine", "blocked")["fix"], timeout_s=180)
    cluster.wait_ready([held])
    assert held.sh("dpkg --audit") == ""


# -- with ufw on, as in the provider's Docker image


def test_machines_with_ufw_on_find_each_other(lab: Lab) -> None:
    """Only SSH and the Engine's port are open there (digitalocean/droplet-1-clicks)."""
    addresses = {"server-ufw": "10.10.0.81", "worker-ufw": "10.10.0.82"}
    file = cluster.cluster_file(lab, cluster="walled", servers=1, join=[addresses["server-ufw"]])
    machines = cluster.make(lab, file, addresses)
    try:
        for machine in machines:
            inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
            repositories.install(machine, ("ufw",))
            for port in ("22/tcp", "2375/tcp", "2376/tcp"):
                host.run(*inside, "ufw", "allow", port, timeout_s=60)
            switch = machine.root / "etc/ufw/ufw.conf"
            switch.write_text(switch.read_text().replace("ENABLED=no", "ENABLED=yes"))
            machine.boot()
        cluster.wait_ready(machines)
        server, worker = machines
        shown = worker.sh("ufw status")
        assert "Status: active" in shown
        assert re.search(r"7946,8301,8310/udp\s+ALLOW\s+10\.10\.0\.0/16", shown)
        assert "Ready" in server.sh("docker node ls | grep worker-ufw")
        worker.run("nodeagent", "leave", timeout_s=120)
        worker.run("nodeagent", "reset", timeout_s=120)
        assert "10.10.0.0/16" not in worker.sh("ufw status")
        assert "2375/tcp" in worker.sh("ufw status")
    finally:
        for machine in machines:
            machine.destroy()


# -- baked into an image


def test_install_enables_the_units_in_a_tree_that_is_not_running(
    lab: Lab, data: dict[str, Any]
) -> None:
    machine = lab.machine("ways-chroot", address="10.10.0.46")
    try:
        shutil.copy(lab.http_root / Path(data["agent"]["url"]).name, machine.root / "opt")
        clean = ("env", "-i", "HOME=/root", "PATH=/usr/local/bin:/usr/bin:/usr/sbin")
        inside = ("chroot", machine.root, *clean)
        install = ("python3", "/opt/nodeagent.pyz", "install", "--no-start")
        first = host.run(*inside, *install, timeout_s=120)
        for unit in UNITS:
            assert f"write {paths.UNITS / unit}" in first.stderr
            assert (machine.root / "etc/systemd/system" / unit).exists()
        enabled = host.run(
            "systemctl", f"--root={machine.root}", "is-enabled", "nodeagent", timeout_s=30
        )
        assert enabled.stdout == "enabled\n"
        assert not list((machine.root / "run").glob("nodeagent*"))
        host.run("rm", "-r", machine.root / "root/.shiv", timeout_s=60)
        said = host.run(*inside, "nodeagent", "--version", timeout_s=30)
        assert said.stdout.startswith(f"nodeagent {__version__} (build ")
        again = host.run(*inside, "nodeagent", "install", "--no-start", timeout_s=60)
        assert (again.stdout, again.stderr) == ("", "")
    finally:
        machine.destroy()


# As cloud-init merges the parts of user-data, stages.py and handlers/cloud_config.py: the later one
# says how.
MERGE = """
import importlib.util, sys, yaml  # the first for cloud-init 22.4, which forgets it
from cloudinit import mergers
first, second = (yaml.safe_load(open(path)) for path in sys.argv[1:])
how = mergers.dict_extract_mergers(second) or mergers.default_mergers()
merged = mergers.construct(how).merge(first, second)
print(*(each["path"] for each in merged["write_files"]), sep="\\n")
"""


@pytest.mark.parametrize("name", ["bookworm", "trixie"])
def test_another_part_of_the_same_user_data_keeps_its_files(
    lab: Lab, data: dict[str, Any], name: str
) -> None:
    machine = lab.machine("ways-parts", address="10.10.0.48", flavour=name)
    try:
        owners = "write_files: [{path: /srv/own, content: x}]\n"
        (machine.root / "srv/first").write_text(owners)
        (machine.root / "srv/second").write_text(cluster.user_data(data, "server"))
        merge = ("python3", "-c", MERGE, "/srv/first", "/srv/second")
        found = host.run("chroot", machine.root, *merge, timeout_s=30).stdout.split()
        assert found[0] == "/srv/own"
        assert str(paths.CLOUD_INIT_SCRIPT) in found
    finally:
        machine.destroy()


# -- from a package index, with Consul as a program of the machine


@pytest.fixture(scope="module")
def binary(
    lab: Lab, data: dict[str, Any], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Machine]:
    """A ready node from a package index, with `runtime: binary` and a Consul from a .zip."""
    archive = tmp_path_factory.mktemp("zip") / "consul.zip"
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as packed:
        packed.write(images.consul_binary(), "consul")
        packed.writestr("LICENSE.txt", "as in HashiCorp's own archives\n")
    source = {"archive": lab.serve(archive), "sha256": cluster.digest(archive)}
    wanted = {**data, "agent": from_an_index(lab), "consul": {"runtime": "binary", **source}}
    with booted(lab, "ways-binary", "10.10.0.47", wanted) as machine:
        cluster.wait_ready([machine])
        yield machine


def test_to_install_again_changes_nothing(binary: Machine) -> None:
    before = unit_pid(binary, "nodeagent")
    for words in ([], ["--spec", str(paths.USER_DATA_FILES / "node.yaml")]):
        said = binary.run("nodeagent", "install", *words)
        assert (said.stdout, said.stderr) == ("", ""), "a line for each change"
    assert unit_pid(binary, "nodeagent") == before


@pytest.mark.parametrize("role", ["server", "worker"])
def test_cloud_init_finds_the_user_data_valid(
    binary: Machine, data: dict[str, Any], role: spec.Role
) -> None:
    text = cluster.user_data({**data, "join": ["10.10.0.47"]}, role)
    assert len(text.encode()) < user_data.MAX_BYTES
    binary.write("/tmp/user-data", text)
    said = binary.run("cloud-init", "schema", "--config-file", "/tmp/user-data")
    assert "Valid schema /tmp/user-data" in said.stdout + said.stderr


def test_consul_as_a_program_outlives_the_engines_restart(binary: Machine) -> None:
    assert binary.wait_cloud_init()["errors"] == []
    before = unit_pid(binary, paths.CONSUL_UNIT)
    engine = unit_pid(binary, paths.ENGINE_UNIT)
    binary.run("systemctl", "restart", "docker", timeout_s=60)
    assert unit_pid(binary, paths.ENGINE_UNIT) != engine
    assert unit_pid(binary, paths.CONSUL_UNIT) == before
    cluster.wait_ready([binary])


def test_a_new_join_does_not_restart_consul_and_another_setting_does_once(binary: Machine) -> None:
    def starts() -> int:
        return binary.journal(paths.CONSUL_UNIT).count(f"Started {paths.CONSUL_UNIT}")

    before, wanted = starts(), yaml.safe_load(binary.read(str(paths.SPEC)))
    wanted["join"] = [binary.address, "10.10.0.48"]
    binary.sh("systemctl stop nodeagent")  # a round of its own could come before `apply`
    binary.write(str(paths.SPEC), yaml.safe_dump(wanted), 0o600)
    binary.run("nodeagent", "apply", timeout_s=90)
    config = json.loads(binary.read(str(paths.CONSUL_CONFIG)))
    assert config["retry_join"] == ["10.10.0.48"]
    assert starts() == before, "it has a leader, and needs to join nobody"

    binary.write(str(paths.CONSUL_CONFIG), json.dumps({**config, "retry_interval": "7s"}), 0o600)
    assert f"restart {paths.CONSUL_UNIT}" in binary.run("nodeagent", "apply", timeout_s=90).stdout
    binary.sh("systemctl start nodeagent")
    assert binary.run("nodeagent", "apply", timeout_s=90).stdout.endswith("(0 changes made)\n")
    cluster.wait_ready([binary])
    ask = ("dig", "+short", "-p", "8600", "@127.0.0.1", "consul.service.consul")
    assert binary.run(*ask).stdout == f"{binary.address}\n"
    assert starts() == before + 1
    assert json.loads(binary.read(str(paths.CONSUL_CONFIG))) == config
