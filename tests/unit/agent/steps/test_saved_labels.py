"""A machine's labels and availability are restored after it has joined the Swarm again."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.steps.saved_labels import (
    SavedLabels,
    is_removed,
    labels_key,
    query_removal,
    removal_status_key,
    report_removal,
    restore_and_save,
)
from nodeagent.machine.model import ABSENT, Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records import kv_keys
from tests.unit.fakes import make_spec

SPEC = make_spec()
KEY = labels_key(SPEC, "worker21")
LEAVING = kv_keys.KvKeys(SPEC.key_prefix).leaving("worker21")
NEW = SwarmNode("new", "worker21", "worker", "ready")
OLD = SwarmNode("old", "worker21", "worker", "down", "drain", labels={"tier": "db"})
STRIPPED = replace(OLD, labels={}, availability="active")
LABELLED = replace(NEW, labels={"a": "b"})
RESTORED = replace(OLD, id="new", state="ready")
RESTORE = "give worker21, which has joined the Swarm again, its labels and availability back"
SAVE = "save the labels and the availability of worker21"


def saved(entry: str = "old", machine: str = "m1", **changes: Any) -> dict[str, Entry]:
    """What Consul holds after a server has saved the node's labels."""
    stored = {"entry": entry, "machine": machine, "labels": {"tier": "db"}, "availability": "drain"}
    return {KEY: Entry(json.dumps({**stored, **changes}), 5)}


LEFT = {**saved(), LEAVING: Entry("left old", 6)}
LEAVES = {**saved("new", availability="active"), LEAVING: Entry("asked new", 6)}
UNREADABLE = {KEY: Entry("[]", 5)}


@pytest.mark.parametrize(
    ("entries", "own", "former", "messages"),
    [
        pytest.param({}, NEW, (), [], id="nothing-was-given"),
        pytest.param({}, LABELLED, (), [SAVE], id="a-first-label"),
        pytest.param({}, NEW, (OLD,), [RESTORE, SAVE], id="left-before-a-server-had-saved-it"),
        pytest.param(saved(), NEW, (), [RESTORE, SAVE], id="the-old-entry-is-gone"),
        pytest.param(saved(), NEW, (OLD,), [RESTORE, SAVE], id="the-old-entry-is-there"),
        pytest.param(saved(), NEW, (STRIPPED,), [SAVE], id="taken-away-before-it-left"),
        pytest.param(saved("new"), NEW, (OLD,), [SAVE], id="taken-away-since"),
        pytest.param(saved("new"), RESTORED, (), [], id="as-it-was"),
        pytest.param(saved(machine="m0"), NEW, (OLD,), [SAVE], id="another-machine-of-its-name"),
        pytest.param(LEFT, NEW, (OLD,), [SAVE], id="it-left-on-purpose"),
        pytest.param(LEAVES, RESTORED, (), [], id="it-leaves-on-purpose"),
        pytest.param(UNREADABLE, NEW, (), [], id="a-record-that-is-none"),
    ],
)
def test_labels_are_restored_and_saved(
    entries: dict[str, Entry], own: SwarmNode, former: tuple[SwarmNode, ...], messages: list[str]
) -> None:
    changes = restore_and_save(SPEC, entries, own, "m1", former)
    assert [str(change) for change in changes] == messages


def test_labels_that_the_new_entry_has_already_count_as_newer() -> None:
    own = replace(NEW, labels={"tier": "web"}, availability="pause")
    [save] = restore_and_save(SPEC, saved(), own, "m1", (OLD,))
    written = Entry(vars(save)["value"], 6)
    assert SavedLabels.parse(written) == SavedLabels("new", "m1", {"tier": "web"}, "pause")


@pytest.mark.parametrize(
    ("removal_status", "registered", "value"),
    [
        pytest.param("", "id1", None, id="it-is-listed"),
        pytest.param("", "", None, id="it-is-in-no-swarm-yet"),
        pytest.param("", "id7", "removed id7", id="removed-by-hand"),
        pytest.param("removed id7", "id7", None, id="reported-already"),
        pytest.param("removed id7", "id1", None, id="and-has-joined-again"),
        pytest.param("removed id7", "id8", "removed id7 id8", id="and-was-removed-again"),
        pytest.param("asked id1", "id1", None, id="it-asks-and-is-listed"),
        pytest.param("asked id7", "id1", "removed id7", id="its-engine-is-an-older-one"),
        pytest.param("removed id5 id6", "id7", "removed id6 id7", id="the-last-two-will-do"),
    ],
)
def test_a_removal_is_reported_to_the_node_that_asks(
    removal_status: str, registered: str, value: str | None
) -> None:
    entries = {}
    if removal_status:
        key = removal_status_key(SPEC, "worker21")
        entries[key] = Entry(removal_status, 4)
    message = report_removal(SPEC, entries, "worker21", registered, {"id1"})
    if value is None:
        assert message is None
        return
    assert vars(message)["value"] == value
    last_id = value.split()[-1]
    assert is_removed(Entry(value, 5), last_id)


def test_a_node_asks_about_its_removal_once() -> None:
    query = query_removal(SPEC, "worker21", ABSENT, "id7")
    assert query is not None
    asked = Entry("asked id7", 4)
    assert query_removal(SPEC, "worker21", asked, "id7") is None
    assert not is_removed(asked, "id7")
