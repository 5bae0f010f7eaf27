"""Records: what is read from JSON, what makes one invalid, and what is written."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal

import pytest

from nodeagent.core import json_records


@dataclass(frozen=True)
class Part:
    size: int


@dataclass(frozen=True)
class Whole:
    name: str
    reason: Annotated[str, json_records.Key("why")] = ""
    since: json_records.Seconds = 0.0
    state: Literal["up", "down"] = "up"
    is_done: bool = False
    parts: tuple[Part, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    spare: Part | None = None


def test_a_record_is_read_as_it_was_written_under_its_keys() -> None:
    whole = Whole("a", "so", 7.5, "down", True, (Part(1), Part(2)), {"k": "v"}, Part(3))
    text = json_records.dump(whole)
    assert json_records.parse(Whole, text) == whole
    assert json.loads(text)["why"] == "so"


def test_what_another_release_has_left_out_or_added_does_no_harm() -> None:
    assert json_records.parse(Whole, '{"name": "a", "since": 7, "new": [1]}') == Whole(
        "a", since=7.0
    )


@pytest.mark.parametrize("text", [None, "", "{", "[]", "7", "{}", '{"name": null}', "[" * 9999])
def test_a_text_that_is_no_record_is_parsed_as_none(text: str | None) -> None:
    assert json_records.parse(Whole, text) is None


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("why", 7),
        ("since", "7"),
        ("since", True),
        ("state", "sideways"),
        ("is_done", 1),
        ("parts", {"size": 1}),
        ("labels", {"k": 7}),
        ("labels", []),
    ],
)
def test_a_value_of_the_wrong_type_is_named(key: str, value: object) -> None:
    with pytest.raises(ValueError, match=key):
        json_records.load(Whole, json.dumps({"name": "a", key: value}))


@pytest.mark.parametrize(
    "data", [{"since": -1}, {"since": 1e30}, {"parts": [{"size": 1.5}]}, {"spare": {}}]
)
def test_one_invalid_value_makes_the_record_invalid(data: dict[str, object]) -> None:
    assert json_records.parse(Whole, json.dumps({"name": "a", **data})) is None
