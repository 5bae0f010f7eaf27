"""The real Packer provisions a machine that has neither cloud-init nor an Engine."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.flavours import flavour
from tests.lab.rig.lab import Lab
from tests.lab.rig.packer_provisioning import pack
from tests.lab.standins import repositories
from tests.lab.standins.repositories import NEEDRESTART

ADDRESSES = {f"server-p{number}": f"10.10.8.{10 + number}" for number in (1, 2, 3)}


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    return cluster.cluster_file(lab, join=list(ADDRESSES.values()))


def test_a_machine_without_cloud_init_gets_the_packages_of_a_first_boot(
    lab: Lab, data: dict[str, Any], tmp_path: Path
) -> None:
    """Debian's Engine recommends git, which no node needs."""
    machine = lab.machine("bare", address="10.10.8.9")
    try:
        plain = flavour("trixie")
        inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
        host.run(*inside, "dpkg", "--purge", "cloud-init", *plain.packages, timeout_s=120)
        urls = [
            lab.serve(images.repository(packages, plain.suite))
            for packages in (plain.packages, repositories.NFTABLES, ("xz-utils",), NEEDRESTART)
        ]
        urls.append(repositories.publish(lab, tmp_path, "Debian", "1", name="git"))
        repositories.use_only(machine, *(f"deb [trusted=yes] {url} ./\n" for url in urls))
        machine.boot()
        machine.wait_booted()
        pack(machine, repositories.with_debians_engine(data), tmp_path)
        listed = machine.sh("dpkg --get-selections | grep -w install | cut -f 1").split()
        assert {"docker.io", "docker-cli", "needrestart", "nftables"} <= set(listed)
        assert "git" not in listed
    finally:
        machine.destroy()
