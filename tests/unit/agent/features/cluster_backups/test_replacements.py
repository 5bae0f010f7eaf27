"""Which new machine gets the labels of which former node after a restore."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.cluster_backups import replacements
from nodeagent.machine.model import Entry, Member, Token
from nodeagent.shared.records.backup_records import FormerNode, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.fakes import make_spec

SPEC = make_spec()


def former(name: str) -> FormerNode:
    is_server = name.startswith("s")
    tokens = () if is_server else (f"old token of {name}",)
    return FormerNode(
        name, is_server, "", f"old {name}", f"id{name}", labels={"a": "b"}, tokens=tokens
    )


def new(name: str) -> Member:
    return Member(name, "", alive=True, server=name.startswith("s"), node_id=f"new {name}")


@pytest.mark.parametrize(
    ("lost", "come", "expected"),
    [
        pytest.param("w1 w2", "w2", "w2>w2", id="by its name, at once"),
        pytest.param("w1 w2", "x1", "", id="another may still come"),
        pytest.param("w2 w10", "x11 x3", "w2>x3 w10>x11", id="in the order of their numbers"),
        pytest.param("w1 w2", "a w1", "w1>w1 w2>a", id="names first"),
        pytest.param("w1", "x1 x2", "w1>x1", id="more than before"),
        pytest.param("s1 s2 s3 w1", "sa", "s1>sa s2>- s3>-", id="fewer servers"),
    ],
)
def test_old_nodes_are_matched_with_their_replacements(lost: str, come: str, expected: str) -> None:
    pairs = replacements.match_replacements([*map(former, lost.split())], [*map(new, come.split())])
    assert (
        " ".join(
            f"{old.name}>{replacement.name if replacement else '-'}" for old, replacement in pairs
        )
        == expected
    )


def assign_replacements(
    members: list[Member], now: float = 0, assigned: tuple[str, ...] = ()
) -> list[str]:
    restored = RestoreRecord("", 0, 0, "", "", True, (former("w1"), former("w2")), assigned)
    entries = {KvKeys(SPEC.key_prefix).restored: Entry(value="", index=1)}
    descriptions = ("old token of w1", "new token of w1", "old token of w2")
    tokens = {each: Token(each, policies=(), description=each) for each in descriptions}
    return [
        str(change)
        for change in replacements.assign_replacements(
            SPEC, entries, members, tokens, restored, now
        )
    ]


def test_a_survivor_replaces_nobody() -> None:
    survivor = Member("w1", "", alive=True, server=False, node_id="old w1")
    assert assign_replacements([survivor]) == ["record which nodes are still missing: w2"]


def test_nobody_inherits_twice() -> None:
    assert assign_replacements([new("x1"), new("x2")], assigned=("new x1",)) == []


def test_a_replacement_of_the_same_name_gets_that_name_free() -> None:
    changes = assign_replacements([new("w1")])
    assert changes[0] == "give w1 the labels and the availability of the former w1"
    assert [each for each in changes if "token" in each] == [
        "delete Consul's token for old token of w1"
    ]


def test_after_a_day_a_new_machine_inherits_nothing() -> None:
    late = replacements.MAX_UNASSIGNED_S + 1
    assert assign_replacements([new("x1"), new("x2")], now=late) == [
        "record which nodes are still missing: none"
    ]
