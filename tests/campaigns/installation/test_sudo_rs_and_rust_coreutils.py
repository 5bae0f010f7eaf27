"""Each way of installation, on a machine with sudo-rs and rust-coreutils as Ubuntu 26.04 has."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from nodeagent import __version__
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import host
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop
from tools.release_page import INSTALL_LINE

ADDRESS = "10.10.0.51"
#: Debian installs them beside the usual programs. Its `sudo` has the settings that both read.
PACKAGES = ("sudo-rs", "rust-coreutils", "sudo")
MAKE_THEM_THE_DEFAULT = """
chmod u+s /usr/lib/cargo/bin/sudo
ln -sf /usr/lib/cargo/bin/sudo /usr/bin/sudo
for name in $(ls /usr/lib/cargo/bin/coreutils); do
    if dpkg --listfiles coreutils | grep -qxF "/usr/bin/$name"; then
        coreutils ln -sf "/usr/lib/cargo/bin/coreutils/$name" "/usr/bin/$name"
    fi
done
useradd --create-home --groups sudo --password '*' ubuntu
"""
WITHOUT_PASSWORD = "ubuntu ALL=(ALL) NOPASSWD:ALL\n"  # as cloud-init writes it


@pytest.fixture
def laptop(lab: Lab, tmp_path: Path) -> Laptop:
    make_laptop(tmp_path)
    (tmp_path / "bin/nodeagent").symlink_to(cluster.release())
    return Laptop(lab, tmp_path)


@pytest.fixture
def machine(lab: Lab, laptop: Laptop, request: pytest.FixtureRequest) -> Iterator[Machine]:
    """A booted machine, where the laptop's key logs in as `ubuntu`; it may have user-data."""
    user_data = "#cloud-config\n{}\n"
    if getattr(request, "param", "") == "user-data":
        user_data = cluster.user_data(cluster.cluster_file(lab, servers=1, join=[]), "server")
    machine = lab.machine("server1", flavour="sid", address=ADDRESS, user_data=user_data)
    try:
        repositories.install(machine, PACKAGES)
        inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin")
        host.run(*inside, "sh", "-ec", MAKE_THEM_THE_DEFAULT, timeout_s=120)
        key = (laptop.home / "key.pub").read_text("ascii")
        let_in(machine, "192.0.2.51", key)
        (machine.root / "etc/systemd/network/10-host0.network.d/second.conf").unlink()
        machine.write("/home/ubuntu/.ssh/authorized_keys", key)
        machine.boot()
        assert machine.wait_cloud_init(300)["errors"] == []
        assert machine.sh("sudo --version 2>&1").startswith("sudo-rs ")
        assert "uutils" in machine.sh("install --version")
        yield machine
    finally:
        machine.destroy()


def test_a_login_with_sudo_creates_changes_and_removes_a_cluster(
    lab: Lab, laptop: Laptop, machine: Machine
) -> None:
    settings = {"consul": cluster.cluster_file(lab)["consul"], "ports": {"cluster": "open"}}
    cluster_file = laptop.home / "demo/cluster.yaml"
    cluster_file.parent.mkdir(0o700)
    cluster_file.write_text(yaml.safe_dump(settings))
    (laptop.home / "machines.txt").write_text(f"server1 ubuntu@{ADDRESS}\n")
    bootstrap = "nodeagent bootstrap demo machines.txt"

    refusal = laptop.type(bootstrap)
    assert "sudo without a password" in refusal
    assert not cluster.inside(machine, "/opt/nodeagent").exists()

    machine.write("/etc/sudoers.d/ubuntu", WITHOUT_PASSWORD, 0o440)
    laptop.must(bootstrap)
    cluster_file.write_text(f"{cluster_file.read_text()}labels: {{disk: ssd}}\n")
    laptop.must("nodeagent push demo")
    assert yaml.safe_load(machine.read(str(paths.SPEC)))["labels"] == {"disk": "ssd"}
    assert "ready" in laptop.must("nodeagent status demo")
    wait_healthy(machine, 180)
    laptop.must("nodeagent diagnose demo")
    laptop.must("nodeagent backup demo")
    laptop.must("nodeagent uninstall demo --yes")
    assert not cluster.inside(machine, "/opt/nodeagent").exists()


@pytest.mark.parametrize("machine", ["user-data"], indirect=True)
def test_user_data_makes_a_node_which_the_install_script_upgrades(
    lab: Lab, laptop: Laptop, machine: Machine
) -> None:
    cluster.wait_ready([machine])
    machine.write("/etc/sudoers.d/ubuntu", WITHOUT_PASSWORD, 0o440)
    release = lab.serve(cluster.release().parent, "dist")
    (laptop.home / "install").write_text(f"release={release}\n{INSTALL_LINE}\n")
    said = laptop.must(f"ssh ubuntu@{ADDRESS} sh < install")
    assert f"nodeagent {__version__} is in /usr/local/bin, and this node has it" in said
    cluster.wait_ready([machine])
    status = laptop.must(f"ssh ubuntu@{ADDRESS} sudo /usr/local/bin/nodeagent status --json")
    assert json.loads(status.removesuffix("exit 0"))["state"] == "ready"

    # Into another directory, as on a machine that is no node.
    elsewhere = INSTALL_LINE.replace("sudo sh", "NODEAGENT_BIN=$HOME/bin sh")
    (laptop.home / "install").write_text(f"release={release}\n{elsewhere}\nbin/nodeagent version\n")
    assert f"nodeagent {__version__} (build " in laptop.must(f"ssh ubuntu@{ADDRESS} sh < install")
