"""Ten times the services, volumes or tasks take at most twelve times the work and the memory.

The work is the number of executed lines, which does not depend on the machine's load.
"""

from __future__ import annotations

import json
import sys
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nodeagent.laptop.deploy.observe import observe_services
from nodeagent.laptop.deploy.plan.plan_output import plan_json, plan_lines
from nodeagent.laptop.deploy.plan.removal_plan import plan_removal
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.releases.releases import History
from nodeagent.laptop.deploy.translate.fixes import override_file
from nodeagent.laptop.deploy.translate.stack import translate
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

pytestmark = pytest.mark.full

SMALL, LARGE, MAX_RATIO = 20, 200, 12
WIDE = {"default": {"ipam": {"config": [{"subnet": "10.200.0.0/16"}]}}}
Stack = dict[str, Any]


def services(count: int, keys: Callable[[int], Stack], **top_level) -> Stack:
    entries = {f"s{number}": {"image": "shop:1", **keys(number)} for number in range(count)}
    return {"services": entries, "networks": WIDE, **top_level}


def volumes(count: int) -> Stack:
    return {f"v{number}": {} for number in range(count)}


def with_everything(count: int) -> Stack:
    def keys(number: int) -> Stack:
        return {
            "ports": [f"{10000 + number}:80"],
            "networks": ["default", f"n{number}"],
            "configs": [f"c{number}"],
            "depends_on": [f"s{number // 2}"] if number else [],
        }

    networks: Stack = WIDE | {f"n{number}": {} for number in range(count)}
    configs = {f"c{number}": {"content": str(number)} for number in range(count)}
    return services(count, keys, networks=networks, configs=configs)


def own_volumes(count: int, **keys) -> Stack:
    return services(count, lambda n: {"volumes": [f"v{n}:/data"], **keys}, volumes=volumes(count))


def many_volumes(count: int) -> Stack:
    mounts = [f"v{number}:/data/{number}" for number in range(count)]
    return services(1, lambda _: {"volumes": mounts}, volumes=volumes(count))


def one_volume(count: int) -> Stack:
    return services(
        count, lambda n: {"volumes": ["v0:/data" + ":ro" * (n > 0)]}, volumes=volumes(1)
    )


def chain(count: int) -> Stack:
    """Each service reads the volume of the next one."""

    def keys(number: int) -> Stack:
        return {"volumes": [f"v{number}:/own", f"v{number + 1}:/next:ro"]}

    return services(count, keys, volumes=volumes(count + 1))


SHAPES: dict[str, Callable[[int], Stack]] = {
    "ports, networks, configs and dependencies": with_everything,
    "a volume for each service": own_volumes,
    "stopped services with volumes": partial(own_volumes, scale=0),
    "a directory for each service": partial(services, keys=lambda n: {"volumes": [f"/srv/{n}:/d"]}),
    "anonymous volumes": partial(services, keys=lambda _: {"volumes": ["/data"]}),
    "one service with all volumes": many_volumes,
    "one volume for all services": one_volume,
    "a chain of volumes": chain,
    "one service with all tasks": lambda count: services(1, lambda _: {"scale": 10 * count}),
}
FOR_COMPOSE: dict[str, Callable[[int], Stack]] = {
    "directories": partial(services, keys=lambda n: {"volumes": [f"./data{n}:/data"]}),
    "local ports": partial(services, keys=lambda n: {"ports": [f"127.0.0.1:{10000 + n}:80"]}),
}


def _written(stack: Stack, directory: Path) -> list[Path]:
    path = directory / "stack.yaml"
    path.write_text(json.dumps(stack, indent=1))
    return [path]


def translation(stack: Stack, directory: Path) -> Callable[[], object]:
    paths = _written(stack, directory)
    return lambda: translate(read_project(paths, {}, name="shop"))


def fixes(stack: Stack, directory: Path) -> Callable[[], object]:
    paths = _written(stack, directory)
    return lambda: override_file(read_project(paths, {}, name="shop"))


def _planning(swarm: SimulatedSwarm, stack: Stack, **options) -> Callable[[], object]:
    deployment, listing = swarm.deployment(json.dumps(stack), **options), swarm.listing

    def plan() -> object:
        made = replace(deployment).plan(replace(listing))  # without what they have cached
        return plan_lines(made), plan_json(made)

    return plan


def _running(stack: Stack) -> SimulatedSwarm:
    swarm = SimulatedSwarm(*WORKERS)
    swarm.deploy(json.dumps(stack))
    return swarm


def first_plan(stack: Stack, _directory: Path) -> Callable[[], object]:
    return _planning(SimulatedSwarm(*WORKERS), stack)


def plan_of_an_update(stack: Stack, _directory: Path) -> Callable[[], object]:
    updated = {key: {**each, "image": "shop:2"} for key, each in stack["services"].items()}
    return _planning(_running(stack), stack | {"services": updated})


def plan_of_a_rename(stack: Stack, _directory: Path) -> Callable[[], object]:
    """Each service has an image of its own, by which its successor is found."""
    old = {key: {**each, "image": key, "depends_on": []} for key, each in stack["services"].items()}
    new = {f"new-{key}": each for key, each in old.items()}
    swarm, switching = _running(stack | {"services": old}), {f"shop_{key}" for key in new}
    return _planning(swarm, stack | {"services": new}, prune=True, switching=switching)


def plan_of_a_takeover(stack: Stack, _directory: Path) -> Callable[[], object]:
    """Docker's client has deployed the stack until now."""
    swarm = SimulatedSwarm()
    swarm.disks["alder"] |= {f"/srv/{number}": {"row"} for number in range(len(stack["services"]))}
    swarm.put_with_dockers_client(json.dumps(stack))
    return _planning(swarm, stack)


def unchanged_deployment(stack: Stack, _directory: Path) -> Callable[[], object]:
    swarm = _running(stack)
    deployment, listing = swarm.deployment(json.dumps(stack)), swarm.listing

    def with_and_without_the_lock() -> None:
        replace(deployment).run(replace(listing))
        assert replace(deployment).report_if_up(replace(listing), swarm.clock.now())

    return with_and_without_the_lock


def plan_of_the_removal(stack: Stack, _directory: Path) -> Callable[[], object]:
    swarm: Any = _running(stack)
    swarm.volumes = [{"Name": f"shop_{key}", "Driver": "local"} for key in stack.get("volumes", ())]
    listing, history = swarm.listing, History.parse("shop", swarm.read_releases("shop"))
    seen, nodes = observe_services("shop", listing, swarm), swarm.list_nodes(listing.nodes)
    return lambda: list(plan_removal(seen, nodes, history, with_volumes=True).lines())


def executed_lines(work: Callable[[], object]) -> int:
    """Each turn of a loop counts, even in a comprehension."""
    count = 0

    def trace(*_event):
        nonlocal count
        count += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return count


def peak_bytes(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


STAGES = [translation, first_plan, plan_of_an_update, plan_of_a_rename, plan_of_a_takeover]
STAGES += [unchanged_deployment, plan_of_the_removal]
CASES = [(stage, shape) for stage in STAGES for shape in SHAPES]
CASES += [(fixes, shape) for shape in FOR_COMPOSE]


@pytest.mark.parametrize(("stage", "shape"), CASES)
def test_the_costs_grow_linearly(stage, shape, tmp_path):
    make = (SHAPES | FOR_COMPOSE)[shape]
    small = stage(make(SMALL), tmp_path)
    small()  # for imports and caches
    small_lines, small_bytes = executed_lines(small), peak_bytes(small)
    large = stage(make(LARGE), tmp_path)
    large()
    work, memory = executed_lines(large) / small_lines, peak_bytes(large) / small_bytes
    if memory > MAX_RATIO:  # now and then, Python rebuilds its table of interned strings
        memory = peak_bytes(large) / small_bytes
    print(f"{stage.__name__}, {shape}: {work:.1f} times the work, {memory:.1f} times the memory")
    assert max(work, memory) <= MAX_RATIO
