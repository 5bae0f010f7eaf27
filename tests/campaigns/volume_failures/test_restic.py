"""The oldest and the newest restic, on storage that refuses requests or is damaged."""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.agent.features.volumes.backup.repositories import PARTS
from nodeagent.core import paths
from tests.campaigns.volume_backups.conftest import Node, at
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import GATEWAY, is_listening_on
from tests.lab.scenarios import volumes
from tests.lab.scenarios.backups import wait_said
from tests.lab.scenarios.volumes import container, do_daily_work, query
from tests.lab.standins import capped_storage

PORT = 8097
ADDRESS = f"rest:http://demo:{volumes.STORAGE_PASSWORD}@{GATEWAY}:{PORT}"
DATA = "/var/lib/docker/volumes/notes/_data"


@pytest.fixture(scope="module", params=["bullseye", "sid"], ids=["oldest", "newest"])
def versioned(site: Node, request: pytest.FixtureRequest) -> Iterator[Node]:
    refuse(site, "")
    words = (capped_storage.__file__, GATEWAY, str(PORT), str(volumes.PORT), refused_file(site))
    site.owner.lab.start(
        "capped", sys.executable, *words, listens=lambda pid: is_listening_on(pid, "tcp", PORT)
    )
    site.use_restic_of(request.param)
    yield site
    site.owner.lab.stop("capped")
    site.sh("rm /usr/local/bin/restic")
    site.configure()


@pytest.fixture
def node(versioned: Node, request: pytest.FixtureRequest) -> Iterator[Node]:
    """It has new storage, and one backup of the volume `notes`."""
    print(versioned.sh("restic version"))
    directory = re.sub(r"\W", "", request.node.name)
    versioned.configure(repository=f"{ADDRESS}/{directory}")
    versioned.sh(
        f"{volumes.CREATE} --name notes --stop-signal KILL --restart-delay 1s "
        f"--mount src=notes,dst=/data {cluster.BOX_IMAGE} sleep 1d"
    )
    container(versioned.machine, "notes")
    versioned.sh(f"head -c 3M /dev/urandom >{DATA}/large; echo first >{DATA}/word")
    assert versioned.back_up("notes")["consistency"] == "consistent"
    yield versioned
    refuse(versioned, "")
    versioned.remove_all()


def refused_file(node: Node) -> Path:
    return node.owner.laptop.home / "refused"


def refuse(node: Node, pattern: str) -> None:
    refused_file(node).write_text(pattern)


def repository(node: Node) -> Path:
    """The directory of the node's repository, in the storage."""
    home = node.owner.laptop.home
    [directory] = re.findall(rf"{PORT}/(\w+)", (home / "demo/cluster.yaml").read_text())
    return Path(home, "storage", directory, node.sh(f"jq -r .repository {paths.VOLUMES_GRANT}"))


def by_hand(node: Node) -> str:
    """The lines after which `restic` opens that repository, on the node."""
    address = "/".join((ADDRESS, *repository(node).parts[-2:]))
    password = f"$(jq -r .password {paths.VOLUMES_GRANT})"
    return f"export RESTIC_REPOSITORY={address} RESTIC_PASSWORD={password}\n"


def follow_advice(node: Node, words: str) -> None:
    [command] = volumes.wait_for_notice(node.owner, words)
    node.sh(command.removeprefix("sudo "))


def test_storage_that_refuses_reads_keeps_its_repository(node: Node) -> None:
    config = repository(node) / "config"
    before = config.read_bytes()
    refuse(node, "GET|HEAD")
    node.back_up("notes")
    assert ("403" in node.report["error"], config.read_bytes()) == (True, before)
    node.sh(f"rm -r {paths.KNOWN_REPOSITORIES}")  # as on a node that release 0.3.0 has set up
    node.back_up("notes")
    assert ("403" in node.report["error"], config.read_bytes()) == (True, before)

    refuse(node, "")
    node.sh(f"echo second >{DATA}/word")
    node.restore("notes")
    assert node.sh(f"cat {DATA}/word") == "first"

    wait_until(lambda: not node.report["is_running"], 120, "any backup to end")
    refuse(node, "GET|HEAD")
    node.sh(f"{by_hand(node)} timeout 20 restic init", check=False)
    is_replaced = config.read_bytes() != before
    assert is_replaced == ("restic 0.11" in node.sh("restic version")), "the stand-in is unlike B2"


def test_a_repository_that_has_vanished_is_an_error_until_the_owner_begins_another(
    node: Node,
) -> None:
    shutil.rmtree(repository(node))
    node.back_up("notes")
    assert not (repository(node) / "config").exists()
    assert node.owner.laptop.type("nodeagent backup demo").endswith("exit 4")
    follow_advice(node, "it is gone from the storage")
    assert (node.back_up("notes")["consistency"], node.report["error"]) == ("consistent", "")


def test_a_flipped_bit_is_found_by_the_daily_reading_and_never_restored(node: Node) -> None:
    pack = max(repository(node).glob("data/*/*"), key=lambda each: each.stat().st_size)
    content = bytearray(pack.read_bytes())
    content[1000] ^= 1
    pack.write_bytes(content)
    node.sh(f"echo second >{DATA}/word")
    failed = node.owner.laptop.type("nodeagent restore demo notes")
    assert ("is back," in failed, failed.endswith("exit 0")) == (False, False)
    assert node.sh(f"cat {DATA}/word; ls -d {DATA}*") == f"second\n{DATA}"

    days = next(day for day in range(1, PARTS + 1) if do_daily_work(node.machine)["damage"])
    print(f"found on day {days}: {node.report['maintenance']['damage']}")
    assert do_daily_work(node.machine)["damage"], "the next day has called it whole"
    assert node.owner.laptop.type("nodeagent backup demo").endswith("exit 4")
    wait_said(node.machine, "nodeagent diagnose --only swarm.volumes", "is damaged")
    damaged = repository(node)
    follow_advice(node, "its repository is damaged")
    wait_until(lambda: repository(node) != damaged, 120, "another repository")
    node.back_up("notes")
    node.owner.laptop.must("nodeagent backup demo")
    node.sh(f"rm {DATA}/large")
    node.owner.laptop.must("nodeagent restore demo notes")
    assert node.sh(f"cat {DATA}/word; stat -c %s {DATA}/large") == f"second\n{3 << 20}"


def test_a_dump_is_an_addition_and_one_that_fails_in_a_pipe_is_named(node: Node) -> None:
    def back_up_with(command: str) -> tuple[str, str]:
        node.sh(f"docker service update --detach --label-add 'nodeagent.backup.dump={command}' db")
        wait_said(node.machine, f"cat {paths.VOLUMES_GRANT}", command)
        container(node.machine, "db")
        state = node.back_up("dumps")
        return state["consistency"], state["dump_error"]

    volumes.start_database(node.machine, "--mount src=dumps,dst=/dumps")
    query(node.machine, "CREATE TABLE words (word text); INSERT INTO words VALUES ('kept')")
    dump = pages.printed("backups.md", "pg_dump --username").rpartition("dump: ")[2].strip()
    assert back_up_with(dump) == ("consistent", "")
    asking = "pg_dump --password --host $(hostname -i) --username app app | gzip >/dumps/app.gz"
    for command, error in ((asking, "password"), ("echo no; exit 3", "3: no"), ("yes", "print")):
        consistency, dump_error = back_up_with(command)
        assert (consistency, error in dump_error) == ("consistent", True), dump_error

    address = "/".join((ADDRESS, repository(node).parent.name))
    node.configure(repository=address, max_pause="never")
    log = "/var/lib/docker/volumes/dumps/_data/log"
    node.sh(f"systemd-run --unit writer sh -c 'while :; do date >>{log}; sleep 0.1; done'")
    try:
        assert back_up_with(asking)[0] == "inconsistent"
        assert back_up_with(dump) == ("dump", "")
    finally:
        node.sh("systemctl stop writer")
    [state] = [each for each in node.report["volumes"] if each["name"] == "dumps"]
    assert "load its dump" in node.restore("dumps", at(state), "--as old_dumps")
    assert "kept" in node.machine.read("/var/lib/docker/volumes/old_dumps/_data/app.sql")

    # restic would skip a file that mmap has changed since a parent that was not consistent.
    listed = json.loads(node.sh(f"{by_hand(node)} restic snapshots --json --tag volume=dumps"))
    consistent = [each for each in listed if "consistent" in each["tags"]]
    parents = {each.get("parent") for each in listed[-2:]}
    assert parents == {consistent[-1]["id"]}


def test_storage_that_refuses_to_delete_takes_backups_all_the_same(node: Node) -> None:
    """The half of a pair that a killed job leaves is a snapshot that expires at once."""
    half = "cd /tmp; mkdir -p _data; restic backup -q _data --tag volume=log --tag with=notes"
    node.sh(by_hand(node) + half)
    refuse(node, "DELETE (?!.*/locks/)")
    assert "old backups are not removed" in do_daily_work(node.machine)["error"]
    assert (node.back_up("notes")["consistency"], node.report["error"]) == ("consistent", "")
    assert "old backups are not removed" in node.owner.laptop.must("nodeagent backup demo")
    refuse(node, "")
    assert do_daily_work(node.machine)["error"] == ""
    assert len(list(repository(node).glob("snapshots/*"))) == 2


def test_the_lock_of_a_killed_restic_is_removed_without_a_signal(node: Node) -> None:
    """A namespace gives that restic the process id of another program, as a reboot can."""
    node.sh("systemd-run --unit other sleep 1d")
    pid = int(node.sh("systemctl show --value --property MainPID other"))
    killed = (
        f"echo {pid - 1} >/proc/sys/kernel/ns_last_pid; restic backup --stdin </dev/zero & "
        'until [ "$(restic list locks --no-lock -q)" ]; do :; done; kill -9 $!'
    )
    node.sh(f"{by_hand(node)} unshare --pid --fork --mount-proc sh -c '{killed}'")
    [lock] = repository(node).glob("locks/*")
    assert json.loads(node.sh(f"{by_hand(node)} restic cat -q lock {lock.name}"))["pid"] == pid
    node.back_up("notes")
    assert (node.report["error"], lock.exists()) == ("", False)
    node.sh("systemctl is-active other; systemctl stop other")


def test_a_file_keeps_its_holes_where_restic_can(node: Node) -> None:
    node.sh(f"truncate --size 200M {DATA}/holes")
    node.back_up("notes")
    node.restore("notes")
    size, blocks = map(int, node.sh(f"stat -c '%s %b' {DATA}/holes").split())
    assert (size, blocks < 2048) == (200 << 20, "restic 0.11" not in node.sh("restic version"))
