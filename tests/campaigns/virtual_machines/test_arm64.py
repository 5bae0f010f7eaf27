"""An emulated arm64 machine, which `bootstrap` makes a node from an x86-64 computer."""

from __future__ import annotations

import sys

from tests.campaigns.rented_machines.owner import Owner
from tests.lab.clusters import cluster
from tests.lab.rig import arm64, disk, host
from tests.lab.rig.lab import Lab


def test_an_arm64_machine_runs_a_service(lab: Lab, owner: Owner) -> None:
    host.prepare(packages={**host.DROPLET_PACKAGES, **arm64.PACKAGES})
    # `bootstrap` finds that file beside its own.
    host.run(
        sys.executable, "tools/build_release.py", "aarch64", cwd=cluster.PROJECT, timeout_s=900
    )
    archive = arm64.consul_archive()
    consul = {"archive": lab.serve(archive), "sha256": cluster.digest(archive)}
    owner.configure(consul={"image": arm64.CONSUL_IMAGE, **consul})
    machine = owner.rent_emulated(disk.debian_arm64())
    assert machine.sh("uname -m") == "aarch64"

    owner.bootstrap()
    owner.deploy(ingress=True, archive=arm64.box_archive())
    owner.wait_service()
    owner.assert_healthy()
