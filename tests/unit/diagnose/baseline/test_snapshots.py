"""Which of a node's snapshots are stored, and how their differences are reported."""

from __future__ import annotations

import base64
import json
import zlib
from dataclasses import replace

import pytest

from nodeagent.diagnose.baseline import changes, snapshots
from nodeagent.diagnose.baseline.changes import BaselineDigest
from nodeagent.diagnose.baseline.snapshots import (
    EMPTY_TEXT,
    Item,
    ItemDifference,
    Snapshot,
    SnapshotHistory,
    compare,
    without_implied,
)
from tests.unit.clusters.garbling import WORDS

DAY_S = 86400.0


def snapshot(version: object) -> Snapshot:
    return {"package": {"vim": Item(str(version))}}


def daily_history(days: int) -> SnapshotHistory:
    """A snapshot a day, each with another version."""
    history = SnapshotHistory()
    for day in range(1, days + 1):
        history = history.with_snapshot(snapshot(day), day * DAY_S)
    return history


def test_each_snapshot_comes_back_from_the_file() -> None:
    history = SnapshotHistory.parse(
        daily_history(5).with_snapshot({"package": {}}, 6 * DAY_S).dump()
    )
    assert [history.as_of(day * DAY_S + 1) for day in (0, 1, 5)] == [snapshot(n) for n in (1, 1, 5)]
    assert history.latest == {"package": {}}


def test_a_snapshot_like_the_last_one_changes_nothing() -> None:
    assert daily_history(3).with_snapshot(snapshot(3), 4 * DAY_S) == daily_history(3)


def test_a_subject_that_cannot_be_read_is_not_gone() -> None:
    assert daily_history(3).with_snapshot({}, 4 * DAY_S) == daily_history(3)


def test_snapshots_are_kept_for_six_weeks() -> None:
    history = daily_history(100)
    assert (history.first_at, len(history.entries)) == (57 * DAY_S, 43)
    assert history.as_of(0) == snapshot(57)


def test_the_entries_back_to_the_baseline_survive_the_age_and_size_limits() -> None:
    history = replace(daily_history(1), healthy_at=DAY_S)
    for day in range(2, 100):
        history = history.with_snapshot(snapshot(str(day) * 10_000), day * DAY_S)
    assert history.as_of(history.healthy_at) == snapshot(1)
    assert (
        snapshots.MAX_HISTORY_BYTES / 2
        < len(json.dumps(history.entries))
        <= snapshots.MAX_HISTORY_BYTES + 200
    )


def test_a_healthy_snapshot_is_kept_however_much_has_changed() -> None:
    huge = snapshot("x" * snapshots.MAX_HISTORY_BYTES)
    history = replace(daily_history(3), healthy_at=4 * DAY_S).with_snapshot(huge, 4 * DAY_S)
    assert (history.as_of(history.healthy_at), history.entries) == (huge, ())


def test_a_clock_that_was_set_back_keeps_the_order() -> None:
    assert daily_history(3).next_snapshot_time(5.0) == 3 * DAY_S + 1


@pytest.mark.parametrize("text", [*WORDS.values(), daily_history(2).dump()[:-9]])
def test_an_unreadable_history_or_digest_counts_as_empty(text: str) -> None:
    assert SnapshotHistory.parse(text) == SnapshotHistory()
    assert BaselineDigest.parse(text) is None
    assert (
        BaselineDigest.parse(
            base64.b64encode(zlib.compress(text.encode(errors="replace"))).decode()
        )
        is None
    )
    assert changes.parse_changes(text) == (0, [])


def test_a_change_has_the_time_at_which_it_was_first_seen() -> None:
    now = {"package": {"vim": Item("3"), "ed": Item("1"), "git": Item("1", at=9.0)}}
    found = changes.changes_since(daily_history(3), DAY_S, now)
    assert [(each["name"], each["at"]) for each in found] == [
        ("git", 9.0),
        ("vim", 3 * DAY_S),
        ("ed", 0.0),
    ]


def test_what_comes_with_a_network_or_a_container_is_not_reported_separately() -> None:
    bridge = "br-0123456789ab"
    after = {
        "link": {bridge: Item("up"), f"{bridge}: mtu": Item("1500")},
        "route": {f"172.19.0.0/16 dev {bridge}": Item()},
        "container": {"web": Item("running"), "web: image": Item("nginx")},
    }
    reported = without_implied(compare({subject: {} for subject in after}, after))
    assert [each.name for each in reported] == ["web"]
    lost_route = compare(after, {**after, "route": {}})
    assert without_implied(lost_route) == lost_route != []


FILE = Item("644 0:0 0a", detail="a\n# b\nc\n")


@pytest.mark.parametrize(
    ("after", "message"),
    [
        (None, "is gone"),
        (Item("600 0:0 0a"), "has mode 600, and had 644"),
        (Item("644 33:0 0a"), "belongs to 33:0, and belonged to 0:0"),
        (Item("644 0:0 0b", detail="a\nd\n"), "was edited: +d; -c"),
        (Item("644 0:0 0b"), "was edited"),
        (Item("644 0:0 0b", detail=EMPTY_TEXT), "was emptied"),
        (Item("777 0:0 -> /dev/null"), "is a link to /dev/null, and was a file"),
    ],
)
def test_a_changed_file_is_described_by_what_differs(after: Item | None, message: str) -> None:
    assert (
        changes.describe_change(ItemDifference("file", "/etc/f", FILE, after))
        == f"/etc/f {message}"
    )


def test_a_changed_image_is_described_with_short_digests() -> None:
    before, after = (Item(f"shop:1@sha256:{digit * 64}") for digit in "ab")
    assert changes.describe_change(ItemDifference("service", "web: image", before, after)) == (
        "service web: image is shop:1@sha256:bbbbbbbbbbbb, and was shop:1@sha256:aaaaaaaaaaaa"
    )


def test_a_digest_has_no_text_and_nothing_of_one_machine_or_secret() -> None:
    files = {
        "/etc/apt/sources.list": FILE,
        "/etc/apt/auth.conf": Item("600 0:0 0c"),
        "/etc/hosts": FILE,
        "/etc/nodeagent/node.yaml": FILE,
    }
    whole = {"file": files, "address": {"10.0.0.1/16 dev eth0": Item()}}
    digest = BaselineDigest.parse(BaselineDigest("worker1", 1.0, whole, ("apt",)).dump())
    comparable = {"file": {"/etc/apt/sources.list": Item(FILE.value)}}
    assert digest == BaselineDigest("worker1", 1.0, comparable, ("apt",))


def test_a_digest_lacks_the_routing_rules_for_its_nodes_own_subnets() -> None:
    owners = {"priority 32765 from all to 192.0.2.1 prohibit": Item()}
    own_subnet = {"priority 102 from 169.254.53.53 to 10.10.6.0/24 prohibit proto kernel": Item()}
    compared = changes.comparable_part({"routing rule": owners | own_subnet})
    assert compared == {"routing rule": owners}


def test_a_digest_that_unpacks_to_gigabytes_is_none() -> None:
    text = json.dumps(["worker1", 1, {}, ["x" * 20_000_000]])
    packed = base64.b64encode(zlib.compress(text.encode())).decode()
    assert len(packed) < changes.MAX_PACKED_BYTES
    assert BaselineDigest.parse(packed) is None
