"""A switch of Docker's packages is killed while the machine has no Engine, in both directions."""

from __future__ import annotations

import pytest

from tests.campaigns.installation.test_docker_repository import (
    ADDRESS,
    DEBIANS,
    DOCKERS,
    SETTING,
    TIMEOUT_S,
    assert_runs_dockers_packages,
    belongings,
    boot_for_laptop,
    edit_settings,
    engine_packages,
    repository,  # noqa: F401 - a fixture
)
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.standins import debian_archive, repositories

pytestmark = pytest.mark.in_order

HOOK = "/etc/dpkg/dpkg.cfg.d/kill"
#: Kills the unit of the switch, with apt and dpkg, once the old Engine has been removed.
KILL = f"""#!/bin/sh
command -v dockerd && exit 0
rm {HOOK}
unset SYSTEMD_OFFLINE
systemctl kill --signal=KILL "$(systemctl whoami)"
"""
PUSH = "nodeagent push demo"
VOLUME_FILE = "/var/lib/docker/volumes/kept/_data/file"


@pytest.fixture(scope="module")
def site(lab, repository, tmp_path_factory):  # noqa: F811 - the imported fixture
    node = lab.machine("server1", address=ADDRESS)
    try:
        repositories.use_only(node, debian_archive.SOURCES)
        repository.trust_certificate(node)
        laptop = boot_for_laptop([node], tmp_path_factory.mktemp("laptop"))
        laptop.must("nodeagent bootstrap demo machines.txt")
        node.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        node.sh(f"docker volume create kept && echo rows >{VOLUME_FILE}")
        yield laptop, node, repository, belongings([node])
    finally:
        node.destroy()


def push_and_kill(laptop, node, source):
    node.write("/usr/local/bin/kill-switch", KILL, 0o755)
    node.write(HOOK, "post-invoke=/usr/local/bin/kill-switch\n")
    edit_settings(laptop, {SETTING: source})
    assert "push again" in laptop.type(PUSH)
    assert not node.sh("command -v dockerd", check=False)


def test_the_next_boot_finishes_the_switch(site):
    laptop, node, stand_in, before = site
    push_and_kill(laptop, node, "docker")
    node.reboot()
    node.wait_cloud_init(TIMEOUT_S)
    cluster.wait_ready([node])
    assert engine_packages(node).keys() == DOCKERS
    laptop.must(PUSH)
    assert_runs_dockers_packages(node, stand_in)
    assert (belongings([node]), node.read(VOLUME_FILE)) == (before, "rows\n")


def test_the_next_push_finishes_the_switch_back(site):
    laptop, node, _, before = site
    push_and_kill(laptop, node, "distribution")
    laptop.must(PUSH)
    assert engine_packages(node).keys() == DEBIANS
    cluster.assert_containers_work([node])
    assert (belongings([node]), node.read(VOLUME_FILE)) == (before, "rows\n")
    assert not node.sh("find /etc/apt -name 'docker*'")
