"""The downtime of a move of 1 GB, beside the same move with restic by hand, on two versions."""

from __future__ import annotations

import pytest

from tests.campaigns.volume_moves import advice
from tests.lab.rig import images
from tests.lab.scenarios import volumes

DATA = "/var/lib/docker/volumes/site_database"
#: About 1 GB of rows that compress as text does, and that the client does not change.
FILL = (
    "SET jit = off; "  # the stand-in for the image has no compiler
    "CREATE UNLOGGED TABLE bulk AS SELECT (SELECT string_agg(md5((row * 30 + part)::text), ' ') "
    "FROM generate_series(1, 30) part) FROM generate_series(1, 880000) row; CHECKPOINT"
)


@pytest.fixture(scope="module")
def owner(site):
    """The package's server gets a worker for these tests."""
    owner = site.owner
    owner.rent({"worker1": 21})
    owner.laptop.must("nodeagent add demo --open worker1 192.0.2.21 10.10.0.21")
    volumes.start_database(site.machine, "--constraint node.hostname==server1")
    volumes.query(site.machine, FILL)
    advice.wait_recorded(site.machine, "site_database", "server1")
    for machine in (site.machine, owner["worker1"]):
        machine.sh("apt-get -q update && apt-get -qy install restic rsync", timeout_s=300)
        machine.write("/root/key", (owner.laptop.home / "key").read_text(), 0o600)
    yield owner
    site.remove_all()
    site.sh("rm -f /usr/local/bin/restic")
    owner.destroy("worker1")
    owner.laptop.must("nodeagent remove demo worker1 --destroyed --yes")
    site.configure()


def move_by_hand(server, worker, repository):
    """From the worker to the server. The repository exists, and has no backup yet."""
    ssh = "ssh -i /root/key -o StrictHostKeyChecking=accept-new root@192.0.2.99 -s sftp"
    restic = f"RESTIC_PASSWORD=x restic -q -o sftp.command='{ssh}' -r {repository}"
    label = "nodeagent.data.site_database"
    worker.sh(f"{restic} init")
    server.sh(f"rm -r {DATA}/*; sync")
    with volumes.writing([worker, server]) as writes:
        server.sh("docker service scale --detach db=0")
        worker.sh("while docker ps -qf name=^db | grep -q .; do sleep 0.1; done")
        worker.sh(f"cd {DATA}; {restic} backup _data", timeout_s=600)
        server.sh(f"{restic} restore latest --target {DATA}", timeout_s=600)
        server.sh(
            f"docker node update --label-add {label}=true server1; "
            f"docker node update --label-rm {label} worker1; docker service scale --detach db=1"
        )
    worker.sh("docker container prune --force; docker volume rm site_database")
    return writes


@pytest.mark.parametrize("suite", ["bullseye", "sid"], ids=["oldest", "newest"])
def test_a_moves_downtime_beside_that_of_restic_by_hand(site, owner, suite):
    """The downtime is the longest gap between two acknowledged rows. No time is judged."""
    server, worker = owner["server1"], owner["worker1"]
    package = owner.lab.serve(images.repository(["restic"], suite) / "restic.deb", suite)
    for machine in (server, worker):
        machine.sh(
            f"curl -sSfo /root/restic.deb {package}; dpkg-deb -x /root/restic.deb /root/{suite}; "
            f"ln -sf /root/{suite}/usr/bin/restic /usr/local/bin/restic; sync"
        )
    repository = f"sftp:root@192.0.2.99:/srv/restic/move-{suite}"
    site.configure(repository=repository)
    with volumes.writing([server, worker]) as ours:
        owner.laptop.must("nodeagent move demo db worker1")
    volumes.wait_released(server)
    by_hand = move_by_hand(server, worker, f"{repository}-by-hand")
    assert ours.rows | by_hand.rows <= volumes.written_rows(server)
    print(
        f"{server.sh('restic version')}, {server.sh(f'du -sh {DATA}/_data')}: by hand "
        f"{by_hand.longest_gap_s:.1f} s, ours {ours.longest_gap_s:.1f} s, "
        f"ratio {ours.longest_gap_s / by_hand.longest_gap_s:.2f}"
    )
    site.store.sh(f"rm -rf /srv/restic/move-{suite}*", timeout_s=120)
