"""Which directory a source is on a node. The campaign `directories` has real mounts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodeagent.core.json_records import dump, parse
from nodeagent.machine.model import Entry, ResolvedPath
from nodeagent.machine.volumes.listings import Volume
from nodeagent.shared.backups.storage import _named
from nodeagent.shared.records.volume_records import LocalVolumes, VolumeBackup
from nodeagent.shared.volumes.node_paths import NodePaths
from nodeagent.shared.volumes.problems import find_problems
from tests.unit.shared.volumes.cluster import KEYS, cluster, service

# The kernel can list the root after other mounts. /old/inner is hidden by the later /old.
MOUNTINFO = """\
22 28 0:20 / /proc rw - proc proc rw
28 1 8:1 / / rw - ext4 /dev/sda1 rw
30 28 8:16 / /mnt/my\\040disk rw shared:1 - ext4 /dev/sdb rw
31 28 8:16 /pg /data rw - ext4 /dev/sdb rw
32 28 8:16 /logs /old/inner rw - ext4 /dev/sdb rw
33 28 0:40 / /old rw - tmpfs tmpfs rw
34 28 0:41 / /filer rw - nfs4 filer:/ rw
"""
LINKS = {"/link/db": "/data/db", "/moved": "/moved.has-moved", "/filer/link": "/asked"}
VOLUMES: dict[str, Any] = {
    "named": {"Mountpoint": "/docker/named/_data"},
    "bound": {"Options": {"o": "bind", "device": "/link/db"}},
}
NODE = NodePaths(
    MOUNTINFO,
    volumes={name: Volume({"Name": name, "Driver": "local"} | it) for name, it in VOLUMES.items()},
    look_up=lambda path: ResolvedPath(LINKS.get(path, path), exists=path not in LINKS),
)


@pytest.mark.parametrize(
    ("source", "directory"),
    [
        ("/srv/db", "/srv/db"),
        ("//srv//x/../db/./", "/srv/db"),
        ("/data/db", "/mnt/my disk/pg/db"),
        ("/database", "/database"),
        ("/link/db", "/mnt/my disk/pg/db"),
        ("bound", "/mnt/my disk/pg/db"),
        ("/docker/named/_data", "named"),
        ("/old/inner", "/old/inner"),
        ("/moved", "/moved"),
        ("/filer/link", "/filer/link"),
        ("unknown", "unknown"),
    ],
)
def test_each_directory_has_one_name(source, directory):
    assert NODE.aliases([source]).get(source, source) == directory


def with_aliases(locations, node, aliases):
    key = KEYS.local_volumes(node)
    report = parse(LocalVolumes, locations.entries[key].value)
    entry = Entry(dump(replace(report, aliases=aliases)), 1)
    return replace(locations, entries={**locations.entries, key: entry})


@pytest.mark.parametrize(("node", "kinds"), [("alder", ["two-writers"]), ("birch", [])])
@pytest.mark.parametrize("first", [{"Type": "bind", "Source": "/mnt/pg"}, {"Source": "data"}])
def test_two_spellings_are_two_writers_only_on_the_node_that_has_the_link(first, node, kinds):
    services = service("shop_db", **first), service("blog_db", Type="bind", Source="/data/pg/")
    locations = with_aliases(cluster(*services), node, {"/data/pg": first["Source"]})
    assert [each.kind for each in find_problems(locations, "demo")] == kinds


def test_a_plain_container_is_a_second_writer_through_a_link():
    locations = cluster(service("shop_db"), plain=("/link",))
    [problem] = find_problems(with_aliases(locations, "alder", {"/link": "data"}), "demo")
    assert "container by-hand" in problem.message


def backup(name, number, *aliases):
    return VolumeBackup(name, "alder-1", str(number), number, 1, "consistent", aliases=aliases)


@pytest.mark.parametrize(
    ("stored", "reported", "found"),
    [
        pytest.param([backup("/link", 1)], {"/link": "/real"}, "1", id="by the node's report"),
        pytest.param([backup("/link", 1)], {}, "", id="of another directory"),
        pytest.param(
            [backup("/link", 1), backup("/real", 2, "/link")], {}, "12", id="by a later backup"
        ),
        pytest.param([backup("/link", 1, "/real")], {}, "1", id="by its own tag"),
        pytest.param(
            [backup("/real", 1, "/link"), backup("/real", 2), backup("/link", 3)],
            {},
            "12",
            id="not after the link has changed",
        ),
    ],
)
def test_backups_are_found_under_another_spelling(stored, reported, found):
    named = _named(stored, ["/real"], {"alder": reported}.__getitem__)
    assert [(each.volume, each.snapshot_id) for each in named] == [("/real", it) for it in found]
