"""The model of the Swarm's services and tasks reads whatever an Engine answers."""

from __future__ import annotations

import inspect
from functools import cached_property
from typing import Any

import pytest

from nodeagent.agent.features.drain.service_updates import Workload
from nodeagent.core.json_records import JsonView
from nodeagent.machine.docker import responses
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, TaskTemplate


class SameForEachKey(dict[str, Any]):
    """An object that has this value under any key, at a given depth."""

    def __init__(self, value: object, depth: int) -> None:
        self.value = SameForEachKey(value, depth - 1) if depth > 1 else value

    def get(self, *_key: object) -> Any:
        return self.value

    def __bool__(self) -> bool:
        return True


def read_all_attributes(view: JsonView) -> None:
    for name, member in inspect.getmembers(type(view)):
        if isinstance(member, property | cached_property):
            value = getattr(view, name)
            for part in value if isinstance(value, list) else [value]:
                if isinstance(part, JsonView):
                    read_all_attributes(part)


@pytest.mark.parametrize("value", [None, "text", 7, 1.5, [None, 7, "text", {}]], ids=repr)
def test_no_attribute_raises_for_a_value_of_another_type(value: object) -> None:
    for view in JsonView.__subclasses__():
        for depth in range(1, 6):
            read_all_attributes(view(SameForEachKey(value, depth)))


@pytest.mark.parametrize(
    "parse", [responses.parse_swarm_node, responses.parse_swarm_service, responses.parse_swarm_task]
)
def test_the_adapter_refuses_an_entry_that_no_engine_sends(parse: Any) -> None:
    with pytest.raises(KeyError):
        parse({"ID": "a", "Spec": None, "Status": None})


@pytest.mark.parametrize(
    ("policy", "delay_s"), [(None, 5), ({"Delay": 0}, 0), ({"Delay": 10**9}, 1)]
)
def test_only_a_missing_restart_delay_is_the_default(policy: object, delay_s: float) -> None:
    assert TaskTemplate({"RestartPolicy": policy}).restart_delay_s == delay_s


def test_the_task_of_a_job_is_wanted_but_no_drain_moves_it() -> None:
    task = SwarmTask({"DesiredState": "complete", "NodeID": "a", "Status": {"State": "running"}})
    assert task.is_running
    workload = Workload(SwarmService.with_spec({"Mode": {"ReplicatedJob": {}}}), (task,))
    assert not workload.wanted_tasks
    assert not workload.running_by_node
