"""The job is killed at each phase, the storage fails, and the node's disk is nearly full."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.campaigns.volume_backups.conftest import Node
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import volumes
from tests.lab.scenarios.backups import wait_said
from tests.lab.scenarios.volumes import container

DATA = "/var/lib/docker/volumes/notes/_data"
COPIES = "/var/lib/docker/nodeagent-volume-copies"
MAX_PAUSE_S = 5
DIAGNOSE = "nodeagent diagnose --only swarm.volumes"
#: It writes all the time, and records if it ever sees files of two generations, or too few.
APPLICATION = """
while :; do
    date >/data/time
    seen=$(cat /data/file* | uniq -c | xargs)
    case $seen in "200 old" | "200 new") ;; *) echo "$seen" >>/flags/mixed ;; esac
    sleep 0.2
done
"""
#: Takes the place of a program, and kills the whole job at the call that /root/kill-at names:
#: a moment after its start, or after its end.
KILLER = """#!/bin/sh
name=${0##*/}
for word; do case $word in -*) ;; *) break ;; esac; done
[ "$name" = restic ] && name=$word
echo "$name" >>/root/calls
here="$name $(grep -cx "$name" /root/calls)"
kill_job() { rm /root/kill-at; systemctl kill --signal=KILL nodeagent-volumes; }
case $(cat /root/kill-at 2>/dev/null) in
"before $here") kill_job ;;
"during $here")
    /usr/bin/restic --limit-upload=4000 --limit-download=4000 "$@" &
    sleep 3 # of the 8 s that 30 MB take at that rate
    kill_job ;;
"after $here") /usr/bin/${0##*/} "$@"; kill_job ;;
*) exec /usr/bin/${0##*/} "$@" ;;
esac
"""


def fill(node: Node, generation: str) -> None:
    """Write all files while the application is paused."""
    write = f"for n in $(seq 200); do echo {generation} >{DATA}/file$n; done"
    random = f"head -c 30M /dev/urandom >{DATA}/large"
    task = "$(docker ps -q)"
    node.sh(f"docker pause {task} || :; {write}; {random}; docker unpause {task} || :")


@pytest.fixture(scope="module")
def node(site: Node) -> Iterator[Node]:
    site.configure(max_pause=f"{MAX_PAUSE_S}s")
    site.machine.write("/srv/notes/run", APPLICATION)
    site.sh("docker volume create notes")
    fill(site, "old")
    site.sh(
        f"{volumes.CREATE} --name notes --restart-delay 1s --mount src=notes,dst=/data --publish "
        "mode=host,published=8080,target=80 --health-cmd true --health-interval 1s "
        "--label nodeagent.backup.binds=false "  # the phases count the calls for one volume
        f"--mount type=bind,src=/srv/notes,dst=/flags {cluster.BOX_IMAGE} sh /flags/run"
    )
    container(site.machine, "notes")
    site.back_up("notes")  # which installs restic
    for program in ("restic", "rsync", "sync"):
        site.machine.write(f"/usr/local/bin/{program}", KILLER, 0o755)
    yield site
    site.sh("cd /usr/local/bin; rm restic rsync sync")
    site.remove_all()
    site.configure()


def arm(node: Node, phase: str) -> None:
    node.sh(f"rm -f /root/calls; echo '{phase}' >/root/kill-at")


def wait_killed(node: Node) -> None:
    wait_until(lambda: node.machine.peek("/root/kill-at") is None, 120, "the kill")


@pytest.mark.parametrize(
    "phase",
    [
        *("after list 1", "before rsync 1", "after rsync 1"),
        *("before rsync 2", "after rsync 2", "during backup 1", "after backup 1"),
    ],
)
def test_a_killed_backup_leaves_no_pause_and_no_copy(node: Node, phase: str) -> None:
    fill(node, "old")
    task = container(node.machine, "notes")
    began = node.sh("date +%s")
    arm(node, phase)
    node.request()
    wait_killed(node)
    is_paused = "docker ps --quiet --filter status=paused"
    assert bool(node.sh(is_paused)) == ("rsync 2" in phase)
    if "rsync 2" in phase:
        assert "notes" in node.sh("nodeagent services"), "its clients would not find it"
    wait_until(lambda: not node.sh(is_paused), 60, "the timer to end the pause")
    if "rsync 2" in phase:
        events = f"docker events --since {began} --until $(date +%s.%N) --format {{{{.TimeNano}}}}"
        start, end = map(int, node.sh(f"{events} -f event=pause -f event=unpause").split()[-2:])
        print(f"paused for {(end - start) / 1e9:.1f} s")
        assert end - start < 2 * MAX_PAUSE_S * 1e9
    wait_until(lambda: not cluster.inside(node.machine, COPIES).exists(), 60, "the copy to go")
    assert node.back_up("notes")["consistency"] == "consistent"
    assert (node.report["error"], container(node.machine, "notes")) == ("", task)


@pytest.mark.parametrize(
    "phase",
    [
        *("before restore 1", "during restore 1", "after restore 1"),
        # The download is complete; the data is set aside; its backup begins; the two are swapped.
        *("after sync 1", "after sync 2", "after sync 3", "after sync 4"),
    ],
)
def test_a_killed_restore_goes_on_and_no_task_sees_half_of_it(node: Node, phase: str) -> None:
    fill(node, "old")
    node.back_up("notes")
    fill(node, "new")
    for _ in range(2):  # `fill` has cut into one of its rounds, which has to end first
        node.sh(f"rm -f {DATA}/time")
        wait_until(lambda: node.machine.peek(f"{DATA}/time"), 30, "the application's next round")
    node.sh(f"rm -rf /srv/notes/mixed {DATA}.before-restore-*")
    arm(node, phase)
    node.sh("systemd-run --collect --unit restoring nodeagent restore volume/notes --yes")
    wait_killed(node)
    if phase in ("after sync 2", "after sync 3"):  # the link keeps tasks from starting
        assert cluster.inside(node.machine, DATA).is_symlink()
    else:
        assert node.sh(f"cat {DATA}/file* | uniq") == ("old" if phase == "after sync 4" else "new")
    node.sh("systemctl restart nodeagent")  # which saves the minute until its next attempt

    def has_ended() -> bool | Waiting:
        return node.sh("systemctl is-active restoring", check=False) != "active" or Waiting("runs")

    wait_until(has_ended, 180, "the restore to end")
    assert node.sh(f"docker exec {container(node.machine, 'notes')} cat /data/file7") == "old"
    assert node.sh(f"cat {DATA}.before-restore-*/_data/file* | uniq") == "new"
    assert node.sh(f"ls -d {DATA}* | wc -l") == "2"
    assert node.machine.peek("/srv/notes/mixed") is None


def assert_problem(node: Node, problem: str) -> None:
    node.back_up("notes")
    print(node.report["error"])
    assert node.report["problem"] == problem
    wait_said(
        node.machine, DIAGNOSE, "cannot open" if problem == "unreachable" else f"is {problem}"
    )
    metric = f'nodeagent_volume_backups_failing{{problem="{problem}"}} 1'
    wait_said(node.machine, f"cat {paths.METRICS}", metric)
    assert not node.sh("docker ps --quiet --filter status=paused")


def assert_mended(node: Node) -> None:
    assert node.back_up("notes")["consistency"] == "consistent"
    wait_said(node.machine, DIAGNOSE, "OK ")  # once the agent has published the report


def test_a_repository_that_is_away_full_or_locked_is_named(node: Node) -> None:
    node.sh(f"mkdir -p {paths.METRICS.parent}; systemctl restart nodeagent")
    store = node.store
    store.sh("systemctl stop ssh")
    assert_problem(node, "unreachable")
    failed = node.sh("nodeagent restore volume/notes --yes 2>&1", check=False)
    assert "unable to start the sftp session" in failed  # restic may lose the line of ssh
    store.sh("systemctl start ssh")
    assert_mended(node)

    store.sh("cd /srv/restic/server1-*; mv data data.whole; mkdir data")
    store.sh("mount -t tmpfs -o size=1m none /srv/restic/server1-*/data")
    fill(node, "old")
    assert_problem(node, "full")
    store.sh("cd /srv/restic/server1-*; umount data; rmdir data; mv data.whole data")
    assert_mended(node)

    # An exclusive lock of the owner's restic, which is slow. The laptop's ssh has the key.
    grant = f"jq -r '.repository, .password' {paths.VOLUMES_GRANT}"
    name, password = node.sh(grant).split()
    address = f"sftp:root@192.0.2.99:/srv/restic/{name}"
    path = f"PATH={node.owner.laptop.home}/bin:/usr/bin"
    restic = ("restic", "--no-cache", "-r", address, "check", "--read-data", "--limit-download=50")
    command = ("env", path, f"RESTIC_PASSWORD={password}", *restic)
    locks = f"ls /srv/restic/{name}/locks"
    node.owner.lab.start("check", *command, listens=lambda _pid: bool(store.sh(locks)))
    try:
        assert_problem(node, "locked")
    finally:
        node.owner.lab.stop("check")
        store.sh(f"rm /srv/restic/{name}/locks/*")
    assert_mended(node)


def test_without_room_a_backup_says_so_and_a_restore_changes_nothing(node: Node) -> None:
    """A tmpfs with 20 MiB more than the GiB that is left free stands for the disk."""
    fill(node, "old")
    node.back_up("notes")
    fill(node, "new")
    node.sh(f"mkdir {COPIES}; mount -t tmpfs -o size=1044m none {COPIES}")
    try:
        refusal = node.sh("nodeagent backup --now 2>&1 || echo failed")
        assert "not consistent, because a copy needs" in " ".join(refusal.split())
        assert refusal.endswith("failed")
        listed = node.machine.run("nodeagent", "backup", check=False)
        print(listed.stdout)
        assert (listed.returncode, "NOT consistent" in listed.stdout) == (4, True)
        wait_said(node.machine, DIAGNOSE, "has no new backup that is consistent")
    finally:
        node.sh(f"umount {COPIES}")
    said = " ".join(node.restore("notes").split())
    assert said.count("NOT") == 1  # the backup that is offered, and not the one that is restored
    assert "NOT consistent instead, which is newer" in said
    assert node.sh(f"cat {DATA}/file* | uniq") == "old"

    node.sh("docker service scale --detach notes=0")
    wait_until(lambda: not node.sh("docker ps --quiet"), 60, "the task to end")
    volume = DATA.removesuffix("/_data")
    node.sh(
        "mount -t tmpfs -o size=1044m none /mnt; mkdir /mnt/_data; echo own >/mnt/_data/file; "
        f"cp {volume}/nodeagent-identity /mnt; mount --bind /mnt {volume}; umount /mnt"
    )
    before = node.sh(f"find {volume}")
    try:
        refusal = node.sh("nodeagent restore volume/notes --yes 2>&1", check=False)
        assert "MiB more in" in " ".join(refusal.split())
        assert (node.sh(f"find {volume}"), node.sh(f"cat {DATA}/file")) == (before, "own")
    finally:
        node.sh(f"umount {volume}")
