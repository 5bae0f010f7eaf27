"""Which specs let two tasks write to one volume, or one name lead to two services."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared.volumes.data_risks import find_risks
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL, NOTHING_SHARED, SharedStorage

START_FIRST = {"UpdateConfig": {"Order": "start-first"}}
TWO = {"Mode": {"Replicated": {"Replicas": 2}}}


@pytest.mark.parametrize(
    ("spec", "mount", "limit", "kinds"),
    [
        ({}, {}, 0, []),
        (START_FIRST, {}, 0, ["start-first"]),
        (START_FIRST | {"Mode": {"Global": {}}}, {}, 0, ["start-first"]),
        (TWO, {}, 0, ["replicas"]),
        (TWO | START_FIRST, {}, 1, []),
        (TWO, {"ReadOnly": True}, 0, []),
        (TWO, {"Source": "on-nfs"}, 0, []),
        (TWO, {"Source": "data-{{.Task.Slot}}"}, 0, []),
        (TWO | START_FIRST, {"Source": "data-{{.Task.Slot}}"}, 0, ["start-first"]),
        (TWO | START_FIRST, {"Source": "data-{{.Task.ID}}"}, 0, []),
        (TWO | {"Labels": {CONCURRENT_LABEL: "true"}}, {}, 0, []),
    ],
)
def test_two_writers(
    spec: dict[str, Any], mount: dict[str, Any], limit: int, kinds: list[str]
) -> None:
    template = {
        "ContainerSpec": {"Mounts": [{"Type": "volume", "Source": "data", **mount}]},
        "Placement": {"MaxReplicas": limit},
    }
    one = {"Name": "db", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": template}
    risks = find_risks([SwarmService.with_spec(one | spec)], SharedStorage(volumes=("on-nfs",)))
    assert [risk.kind for risk in risks] == kinds


def service(stack: str, name: str, network: str, *environment: str) -> SwarmService:
    template = {
        "ContainerSpec": {"Env": list(environment)},
        "Networks": [{"Target": network, "Aliases": [name]}],
    }
    spec = {"Name": f"{stack}_{name}", "Labels": {STACK_LABEL: stack}, "TaskTemplate": template}
    return SwarmService.with_spec(spec)


@pytest.mark.parametrize(
    ("setting", "other_network", "is_found"),
    [
        ("DB_URL=postgres://app:sesame@db/app", "shared", True),
        ("DB_HOST=db", "own", False),
        ("DB_HOST=shop_db", "shared", False),
        ("db=sqlite.db", "shared", False),
    ],
)
def test_a_name_of_two_stacks(setting: str, other_network: str, is_found: bool) -> None:
    services = [
        service("shop", "web", "shared", setting),
        service("shop", "db", "shared", "NAME=db"),
        service("blog", "db", other_network),
    ]
    expected = ["service shop_web uses the name db of blog_db and shop_db"] if is_found else []
    assert [risk.message for risk in find_risks(services, NOTHING_SHARED)] == expected
