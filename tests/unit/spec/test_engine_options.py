"""The Engine's options in a spec: what can only mean one thing is taken, a mistake is named."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.core.errors import SpecError
from nodeagent.spec import daemon_json
from nodeagent.spec.engine_options import (
    KEY_BY_FLAG,
    KEYS_OF_SEVERAL_TYPES,
    REMOVED_IN,
    TYPE_BY_KEY,
)
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import dump, parse

CLUSTER = "cluster: demo\nservers: 1\naddress: 10.10.0.0/16\nengine:\n  options:\n"


def cluster(*lines: str) -> Cluster:
    return parse(CLUSTER + "".join(f"    {line}\n" for line in lines), "cluster.yaml", Cluster)


@pytest.mark.parametrize(
    ("line", "options"),
    [
        pytest.param("dns: 1.1.1.1", {"dns": ["1.1.1.1"]}, id="a-list-of-one"),
        pytest.param("labels: zone=a", {"labels": ["zone=a"]}, id="a-label"),
        pytest.param('mtu: "1450"', {"mtu": 1450}, id="a-number-in-quotes"),
        pytest.param('debug: "true"', {"debug": True}, id="true-in-quotes"),
        pytest.param("group: 999", {"group": "999"}, id="a-number-for-a-text"),
        pytest.param("features: {on: true}", {"features": {"on": True}}, id="a-key-that-is-on"),
        pytest.param(
            "default-network-opts: {bridge: {1: a}}",
            {"default-network-opts": {"bridge": {"1": "a"}}},
            id="a-key-that-is-a-number",
        ),
        pytest.param(
            r'labels: ["a=\ud83d\ude80"]', {"labels": ["a=\N{ROCKET}"]}, id="two-halves-as-of-json"
        ),
        pytest.param("default-shm-size: 64M", {"default-shm-size": "64M"}, id="a-size"),
        pytest.param("bip7: x", {"bip7": "x"}, id="a-key-of-an-engine-to-come"),
        pytest.param("quantum-links: [a]", {"quantum-links": ["a"]}, id="another-one"),
    ],
)
def test_options_are_taken_as_daemon_json_has_them(line: str, options: Any) -> None:
    spec = cluster(line)
    assert spec.engine.options == options
    assert daemon_json.parse(daemon_json.dump(options)) == options, "or it is written for ever"
    assert parse(json.dumps(dump(spec)), "node.yaml", Cluster) == spec


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        pytest.param(
            ("debug: true", "bip: 10.9.0.1/24", "debug: false"),
            "cluster.yaml:8: engine.options.debug: given twice (first on line 6; keep one)",
            id="twice",
        ),
        pytest.param(
            ("features: {a: true, a: false}",), "engine.options.a: given twice", id="twice-inside"
        ),
        pytest.param(
            ("log-levl: debug",), "no Engine has log-levl: did you mean log-level?", id="misspelt"
        ),
        pytest.param(
            ("registry-mirror: https://a.example",),
            "no Engine has registry-mirror: did you mean registry-mirrors?",
            id="the-name-of-the-flag",
        ),
        pytest.param(
            ("mtu: large",), 'mtu is "large", and has to be a whole number', id="no-number"
        ),
        pytest.param(
            ("dns: 1.1.1.1, 8.8.8.8",), "and has to be a list", id="a-list-without-brackets"
        ),
        pytest.param(("dns: [1]",), "dns has 1, which needs quotes", id="a-number-in-a-list"),
        pytest.param(
            ("min-api-version: 1.40",), "min-api-version is 1.4, and has to be a string", id="1.40"
        ),
        pytest.param(("quantum: .nan",), "nan is not a number in JSON", id="not-a-number"),
        pytest.param(
            (r'labels: ["a=\ud83d"]',), r'"a=\ud83d" has half a character', id="half-a-character"
        ),
    ],
)
def test_a_mistake_is_named_where_there_is_no_engine_to_ask(
    lines: tuple[str, ...], expected: str
) -> None:
    with pytest.raises(SpecError) as error:
        cluster(*lines)
    assert expected in str(error.value)


def test_the_tables_of_daemon_json_options_agree() -> None:
    known = {*TYPE_BY_KEY, *KEYS_OF_SEVERAL_TYPES}
    assert {*REMOVED_IN, *KEY_BY_FLAG.values()} <= known
    assert not {*KEY_BY_FLAG} & known
