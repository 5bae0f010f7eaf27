"""The store keeps what the stored releases need, and no more."""

from __future__ import annotations

from pathlib import Path

from nodeagent.core import paths
from nodeagent.laptop.deploy.releases.releases import KEPT_RELEASES
from nodeagent.machine.image_store import references
from tests.campaigns.images import clusters
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.checkouts import MB, Checkout
from tests.lab.scenarios.volumes import Owner

RELEASES = 30
COLLECTION_S = 300
#: A deployment of a job ends with the job, whereas a service is watched for ten seconds.
JOB = """\
services:
  report:
    build: .
    command: cat /www/index.html
    deploy: {mode: replicated-job, endpoint_mode: dnsrr}
"""


def release_again_and_again(owner: Owner, count: int = RELEASES) -> None:
    checkout = Checkout.clone(owner, "reports", {**checkouts.site(0), "compose.yaml": JOB})
    server = checkouts.manager(owner)
    store = checkouts.store_of(server)
    others = store.digests()
    images = []
    for number in range(count):
        checkout.deploy({**checkouts.filling(1), "index.html": f"release {number}\n"})
        images.append(references.image_digest(checkout.image("report")))
    assert len(set(images)) == count
    kept = images[-KEPT_RELEASES:]
    needed = {*kept, *(part.digest for image in kept for part in store.parts(image))}

    def is_collected() -> bool | Waiting:
        extra = store.digests() - needed - others
        return not extra or Waiting(f"{len(extra)} blobs too many")

    wait_until(is_collected, COLLECTION_S, "the old releases to be deleted", pause_s=1)
    assert all(map(store.is_complete, kept))
    on_disk = int(server.sh(f"du -sb {paths.IMAGE_STORE}").split()[0])
    assert on_disk < sum(map(store.size, store.digests())) + MB / 2


def test_after_thirty_releases_the_store_has_only_the_kept_ones(lab: Lab, tmp_path: Path) -> None:
    with clusters.bootstrapped(lab, tmp_path, clusters.ONE_SERVER) as owner:
        release_again_and_again(owner)
