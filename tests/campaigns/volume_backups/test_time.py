"""The time of a backup beside that of restic by hand, and a restore, on two versions of restic."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator

import pytest

from tests.campaigns.volume_backups.conftest import SFTP, Node
from tests.lab.clusters import cluster
from tests.lab.rig import conda
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import GATEWAY, is_listening_on
from tests.lab.scenarios import volumes

S3_PORT = 8333
S3 = f"s3:http://{GATEWAY}:{S3_PORT}/bucket"
KEYS = "AWS_ACCESS_KEY_ID=demo\nAWS_SECRET_ACCESS_KEY=hush-hush-4711\n"
DATA = "/var/lib/docker/volumes/media/_data"
COPY = "/var/lib/docker/copy"
SIZE_MB = 2000


@pytest.fixture(scope="module")
def node(site: Node) -> Iterator[Node]:
    lab, home = site.owner.lab, site.owner.laptop.home
    credentials = [{"accessKey": "demo", "secretKey": "hush-hush-4711"}]
    identity = {"name": "demo", "credentials": credentials, "actions": ["Admin", "Read", "Write"]}
    (home / "s3.json").write_text(json.dumps({"identities": [identity]}))
    (home / "s3").mkdir()
    (home / "demo/restic.env").write_text(KEYS)
    server = (conda.seaweedfs(), "server", f"-dir={home}/s3", f"-ip={GATEWAY}", "-volume.max=100")
    s3 = ("-s3", f"-s3.config={home}/s3.json", "-volume.port=8334", "-master.volumeSizeLimitMB=500")
    lab.start("s3", *server, *s3, listens=lambda pid: is_listening_on(pid, "tcp", 9333))
    site.sh("docker volume create media")
    site.sh(f"cd {DATA}; head -c {SIZE_MB}M /dev/urandom | split -b 2M; sha256sum * >/root/sums")
    site.sh(
        f"{volumes.CREATE} --name media --mount src=media,dst=/data {cluster.BOX_IMAGE} sleep 1d"
    )
    volumes.container(site.machine, "media")
    site.sh("apt-get -q update && apt-get -qy install restic rsync")
    wait_until(lambda: site.sh(f"curl -s {GATEWAY}:{S3_PORT}"), 120, "SeaweedFS")
    yield site
    lab.stop("s3")
    site.sh("rm -f /usr/local/bin/restic")
    site.remove_all()
    site.configure()


def timed(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def time_by_hand(node: Node, repository: str, *, is_busy: bool) -> float:
    ssh = "ssh -i /root/key -o StrictHostKeyChecking=accept-new root@192.0.2.99 -s sftp"
    restic = f"restic -q -o sftp.command='{ssh}' -r {repository}"
    script = f"export RESTIC_PASSWORD=x {' '.join(KEYS.split())}; {restic} init; "
    if is_busy:
        script += f"rsync -a {DATA} {COPY}; {restic} backup {COPY}; rm -r {COPY}"
    else:
        script += f"{restic} backup {DATA}"
    node.sh("sync")
    return timed(lambda: node.sh(script))


def time_ours(node: Node, *, is_busy: bool) -> float:
    node.sh("sync")
    if is_busy:
        node.sh(f"touch {DATA}/xaa")
    else:
        wait_until(lambda: not node.sh(f"find {DATA} -cmin -1.05"), 120, "no write", pause_s=2)
    seconds = timed(lambda: node.back_up("media"))
    state = next(each for each in node.report["volumes"] if each["name"] == "media")
    assert (node.report["error"], state["consistency"]) == ("", "consistent")
    return seconds


@pytest.mark.parametrize(
    ("suite", "address", "is_busy"),
    [
        pytest.param("bullseye", S3, False, id="oldest-S3"),
        pytest.param("bullseye", SFTP, False, id="oldest-SFTP"),
        pytest.param("sid", S3, False, id="newest-S3"),
        pytest.param("sid", SFTP, False, id="newest-SFTP"),
        pytest.param("sid", f"{SFTP}/busy", True, id="newest-SFTP-just-written"),
    ],
)
def test_a_first_backups_time_beside_that_of_restic_by_hand(
    node: Node, suite: str, address: str, is_busy: bool
) -> None:
    """A volume that is being written is copied first, by us and by hand.

    Other work on the machine adds up to a fifth to one backup's time, so no time is judged.
    """
    node.use_restic_of(suite)
    node.machine.write("/root/key", (node.owner.laptop.home / "key").read_text(), 0o600)
    repository = f"{address}/{suite}"
    node.configure(repository=repository)
    by_hand_s = time_by_hand(node, f"{repository}-by-hand", is_busy=is_busy)
    ours_s = time_ours(node, is_busy=is_busy)
    print(f"{node.sh('restic version')}: by hand {by_hand_s:.1f} s, ours {ours_s:.1f} s")

    node.sh(f"rm {DATA}/xaa")
    node.restore("media")
    node.sh(f"cd {DATA}; sha256sum --check --quiet /root/sums; rm -r {DATA}.before-restore-*")
    node.store.sh(f"rm -rf /srv/restic/{suite}* /srv/restic/busy", timeout_s=120)
