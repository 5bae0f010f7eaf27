"""What is kept of a node's pictures, and what is told of the differences."""

from __future__ import annotations

import base64
import json
import zlib
from dataclasses import replace

import pytest

from nodeagent.diagnose.baseline import (
    change_report,
    describe_change,
    peer_baseline,
    snapshot_history,
)
from nodeagent.diagnose.baseline.capture_files import EMPTY
from nodeagent.diagnose.baseline.peer_baseline import Sketch
from nodeagent.diagnose.baseline.snapshot_history import Album
from nodeagent.diagnose.baseline.snapshots import Difference, Item, Picture, compare, worth_telling
from tests.unit.clusters.garbling import WORDS

DAY_S = 86400.0


def picture(version: object) -> Picture:
    return {"package": {"vim": Item(str(version))}}


def album_of(days: int) -> Album:
    """A picture a day, each with another version."""
    kept = Album()
    for day in range(1, days + 1):
        kept = kept.with_picture(picture(day), day * DAY_S)
    return kept


def test_each_picture_comes_back_from_the_file() -> None:
    kept = Album.parse(album_of(5).with_picture({"package": {}}, 6 * DAY_S).dump())
    assert [kept.as_of(day * DAY_S + 1) for day in (0, 1, 5)] == [picture(n) for n in (1, 1, 5)]
    assert kept.latest == {"package": {}}


def test_a_picture_like_the_last_one_changes_nothing() -> None:
    assert album_of(3).with_picture(picture(3), 4 * DAY_S) == album_of(3)


def test_a_subject_that_cannot_be_read_is_not_gone() -> None:
    assert album_of(3).with_picture({}, 4 * DAY_S) == album_of(3)


def test_six_weeks_are_kept() -> None:
    kept = album_of(100)
    assert (kept.first_at, len(kept.pages)) == (57 * DAY_S, 43)
    assert kept.as_of(0) == picture(57)


def test_the_way_back_to_a_well_node_outlasts_time_and_size() -> None:
    kept = replace(album_of(1), well_at=DAY_S)
    for day in range(2, 100):
        kept = kept.with_picture(picture(str(day) * 10_000), day * DAY_S)
    assert kept.as_of(kept.well_at) == picture(1)
    assert (
        snapshot_history.HISTORY_BYTES / 2
        < len(json.dumps(kept.pages))
        <= snapshot_history.HISTORY_BYTES + 200
    )


def test_a_well_node_is_kept_however_much_has_changed() -> None:
    huge = picture("x" * snapshot_history.HISTORY_BYTES)
    kept = replace(album_of(3), well_at=4 * DAY_S).with_picture(huge, 4 * DAY_S)
    assert (kept.as_of(kept.well_at), kept.pages) == (huge, ())


def test_a_clock_that_was_set_back_keeps_the_order() -> None:
    assert album_of(3).next_time(5.0) == 3 * DAY_S + 1


@pytest.mark.parametrize("text", [*WORDS.values(), album_of(2).dump()[:-9]])
def test_what_cannot_be_read_counts_as_nothing(text: str) -> None:
    assert Album.parse(text) == Album()
    assert Sketch.parse(text) is None
    assert (
        Sketch.parse(base64.b64encode(zlib.compress(text.encode(errors="replace"))).decode())
        is None
    )
    assert peer_baseline.parse_changes(text) == (0, [])


def test_a_change_has_the_time_at_which_it_was_first_seen() -> None:
    now = {"package": {"vim": Item("3"), "ed": Item("1"), "git": Item("1", at=9.0)}}
    found = change_report.since(album_of(3), DAY_S, now)
    assert [(each["name"], each["at"]) for each in found] == [
        ("git", 9.0),
        ("vim", 3 * DAY_S),
        ("ed", 0.0),
    ]


def test_what_comes_with_a_network_or_a_container_is_not_told_apart() -> None:
    bridge = "br-0123456789ab"
    after = {
        "link": {bridge: Item("up"), f"{bridge}: mtu": Item("1500")},
        "route": {f"172.19.0.0/16 dev {bridge}": Item()},
        "container": {"web": Item("running"), "web: image": Item("nginx")},
    }
    told = worth_telling(compare({subject: {} for subject in after}, after))
    assert [each.name for each in told] == ["web"]
    lost_route = compare(after, {**after, "route": {}})
    assert worth_telling(lost_route) == lost_route != []


FILE = Item("644 0:0 0a", more="a\n# b\nc\n")


@pytest.mark.parametrize(
    ("after", "sentence"),
    [
        (None, "is gone"),
        (Item("600 0:0 0a"), "has mode 600, and had 644"),
        (Item("644 33:0 0a"), "belongs to 33:0, and belonged to 0:0"),
        (Item("644 0:0 0b", more="a\nd\n"), "was edited: +d; -c"),
        (Item("644 0:0 0b"), "was edited"),
        (Item("644 0:0 0b", more=EMPTY), "was emptied"),
        (Item("777 0:0 -> /dev/null"), "is a link to /dev/null, and was a file"),
    ],
)
def test_what_is_said_of_a_file(after: Item | None, sentence: str) -> None:
    assert (
        describe_change.message(Difference("file", "/etc/f", FILE, after)) == f"/etc/f {sentence}"
    )


def test_a_sketch_has_no_text_and_nothing_of_one_machine_or_secret() -> None:
    files = {
        "/etc/apt/sources.list": FILE,
        "/etc/apt/auth.conf": Item("600 0:0 0c"),
        "/etc/hosts": FILE,
        "/etc/nodeagent/node.yaml": FILE,
    }
    whole = {"file": files, "address": {"10.0.0.1/16 dev eth0": Item()}}
    sketch = Sketch.parse(Sketch("worker1", 1.0, whole, ("apt",)).dump())
    alike = {"file": {"/etc/apt/sources.list": Item(FILE.value)}}
    assert sketch == Sketch("worker1", 1.0, alike, ("apt",))


def test_a_sketch_that_unpacks_to_gigabytes_is_none() -> None:
    text = json.dumps(["worker1", 1, {}, ["x" * 20_000_000]])
    packed = base64.b64encode(zlib.compress(text.encode())).decode()
    assert len(packed) < peer_baseline.MAX_PACKED_BYTES
    assert Sketch.parse(packed) is None
