"""All machines are lost, and the cluster is restored onto a new one without a build."""

from __future__ import annotations

from pathlib import Path

from tests.campaigns.images import clusters
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.checkouts import Checkout

PORT = 8001
NEW_MACHINE = {"server2": 12}
RESTORE = "nodeagent restore demo --machines machines.txt --open"


def test_with_storage_the_release_and_the_one_before_come_back(lab: Lab, tmp_path: Path) -> None:
    with clusters.bootstrapped(lab, tmp_path, clusters.ONE_SERVER, has_storage=True) as owner:
        site = Checkout.clone(owner, "site", checkouts.site(PORT))
        site.deploy()
        site.deploy({"index.html": "release 2\n", "static/style.css": "blue\n"})
        owner.laptop.must("nodeagent backup demo --now")
        lab.machines()["desktop"].kill()
        owner.destroy("server1")
        owner.rent(NEW_MACHINE, stand_ins=())

        def pages() -> list[str]:
            return [checkouts.page(owner["server2"], PORT, it) for it in ("", "static/style.css")]

        owner.laptop.must(RESTORE)
        assert pages() == ["release 2", "blue"]
        owner.laptop.must("nodeagent rollback demo site --yes")
        assert pages() == ["release 1", "red"]
