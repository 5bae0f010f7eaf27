"""A stack's new data goes onto one node, unless that node cannot take it."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from nodeagent.core.quantities import GIB
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.machine.docker.data_on_node import Disk
from nodeagent.machine.swarm.nodes import NodeDescription
from tests.unit.laptop.deploy.data.test_data import CONCURRENT, app, file
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

ROOMY, TIGHT, FULL = (Disk(free, 100 * GIB) for free in (50 * GIB, 2 * GIB, GIB // 10))
PORT = "ports: [{target: 80, published: 80, mode: host}]"
RESERVING = "deploy: {resources: {reservations: {memory: 600m}}}"


@pytest.fixture
def swarm():
    made = SimulatedSwarm(*WORKERS)
    for name, node in made.nodes.items():
        platform = {"Architecture": "aarch64" if name == "cedar" else "x86_64"}
        description = NodeDescription({"Resources": {"MemoryBytes": GIB}, "Platform": platform})
        made.nodes[name] = replace(node, description=description)
    return made


def keeper(name, keys=""):
    """A service with a volume of its own."""
    return app(f"volumes: ['{name}-data:/data'], {keys}", name)


def where(*constraints):
    return f"deploy: {{placement: {{constraints: {list(constraints)}}}}}"


def deploy(swarm, *services, name="shop", **options):
    """Return the node of each service, in the order of the file."""
    swarm.deploy(file(*services), name=name, **options)
    return [swarm.nodes_of(f"{name}_{each.partition(':')[0]}")[0] for each in services]


def reasons(swarm):
    return re.findall("other data, because (.*)", "\n".join(swarm.said))


def test_each_stack_is_on_one_node_and_the_stacks_are_spread(swarm):
    for name, node in (("shop", "birch"), ("blog", "cedar"), ("wiki", "alder")):
        others = [app(f"volumes: ['/srv/{name}:/data']", "bind"), app("volumes: [/data]", "anon")]
        assert deploy(swarm, keeper("a"), keeper("b"), *others, name=name) == [node] * 4
        assert f"The new volume {name}_b-data will be on {node}." in swarm.said
        assert reasons(swarm) == []


def test_a_later_volume_joins_the_stacks_data(swarm):
    deploy(swarm, keeper("a", where("node.role==manager")))
    assert deploy(swarm, keeper("b"), keeper("a")) == ["alder", "alder"]
    assert deploy(swarm, keeper("c").replace("app:1", "other")) == ["alder"]  # without a and b


def test_a_volume_that_replaces_another_stays_on_its_node(swarm):
    deploy(swarm, keeper("a"))
    assert deploy(swarm, app("volumes: ['next:/data']", "a"), switching=["shop_a"]) == ["birch"]


def test_new_volumes_join_a_directory_that_has_files(swarm):
    swarm.disks["alder"]["/srv/old"] = {"row"}
    assert deploy(swarm, keeper("a"), app("volumes: ['/srv/old:/data']")) == ["alder", "alder"]


NOT_ON = {node: where(f"node.hostname!={node}") for node in ("alder", "birch", "cedar")}
ON = {node: where(f"node.hostname=={node}") for node in NOT_ON}
CASES = {
    "one constraint": (["", ON["alder"], ""], "alder alder alder", []),
    "constraints that one node meets": ([NOT_ON["cedar"], NOT_ON["birch"]], "alder alder", []),
    "a primary and a replica": (
        [ON["birch"], ON["cedar"], NOT_ON["birch"], ""],
        "birch cedar cedar cedar",
        ["shop_s0 has the constraint node.hostname==birch."],
    ),
    "a limit for each node": (
        ["deploy: {placement: {max_replicas_per_node: 1}}"] * 2,
        "birch birch",
        [],
    ),
    "the same port": (
        [PORT, PORT, ""],
        "birch cedar birch",
        ["shop_s0 has the port 80/tcp there."],
    ),
    "the same port and a constraint": (
        [PORT, f"{PORT}, {ON['birch']}"],
        "cedar birch",
        ["shop_s1 has the port 80/tcp there."],
    ),
    "reservations": (
        [RESERVING, RESERVING, ""],
        "birch cedar birch",
        ["that node has too little unreserved memory."],
    ),
    "a reservation that no node meets": (["", RESERVING.replace("600m", "2g")], "birch birch", []),
}


@pytest.mark.parametrize("case", CASES)
def test_the_nodes_of_services_with(swarm, case):
    keys, nodes, expected = CASES[case]
    services = [keeper(f"s{number}", each) for number, each in enumerate(keys)]
    assert (deploy(swarm, *services), reasons(swarm)) == (nodes.split(), expected)
    assert swarm.deploy(file(*services)) == []


@pytest.mark.parametrize("keys", [PORT, RESERVING])
def test_the_tasks_of_other_stacks_count(swarm, keys):
    assert deploy(swarm, app(f"scale: 2, {keys}"), name="blog") == ["alder"]
    assert deploy(swarm, keeper("a"), keeper("b", keys)) == ["cedar", "cedar"]


def test_a_service_without_data_that_has_only_one_node_counts(swarm):
    assert deploy(swarm, keeper("a", PORT), app(f"{PORT}, {ON['birch']}")) == ["cedar", "birch"]


def test_all_replicas_on_a_volume_count(swarm):
    replicas = f"scale: 2, {CONCURRENT}, {RESERVING.replace('600m', '300m')}"
    assert deploy(swarm, keeper("a", RESERVING), keeper("b", replicas)) == ["birch", "cedar"]


def test_a_service_that_is_pruned_leaves_its_port(swarm):
    deploy(swarm, keeper("a"), app(f"{PORT}, {ON['birch']}"))
    assert deploy(swarm, keeper("a"), keeper("b", PORT), prune=True) == ["birch", "birch"]


def test_an_image_has_to_be_built_for_the_node(swarm):
    found = {"Descriptor": {"digest": "sha256:1"}}
    swarm.answers["app:1"] = RegistryAnswer(
        {**found, "Platforms": [{"architecture": "arm64", "os": "linux"}]}
    )
    assert [node.name for node in swarm.plan(file(keeper("a"))).volumes.records.values()] == [
        "cedar"
    ]


@pytest.mark.parametrize(
    ("disks", "expected"),
    [
        ((ROOMY, TIGHT, ROOMY), "cedar"),
        ((ROOMY, TIGHT, FULL), "alder"),
        ((TIGHT, FULL, TIGHT), "cedar"),
        ((FULL, FULL, FULL), "birch"),
    ],
)
@pytest.mark.parametrize("source", ["shop_big", "/srv/big"])
def test_a_nearly_full_disk_is_avoided(swarm, disks, expected, source):
    for node, disk in zip(swarm.nodes, disks, strict=True):
        swarm.space[node][source] = disk
    services = keeper("a"), app(f"volumes: ['{source.removeprefix('shop_')}:/data']")
    assert deploy(swarm, *services) == [expected] * 2


def test_existing_data_stays_when_new_data_cannot_join_it(swarm):
    deploy(swarm, keeper("a"))
    swarm.space["birch"] = {"shop_b-data": TIGHT, "shop_c-data": TIGHT}
    assert deploy(swarm, keeper("a"), keeper("b"), keeper("c")) == ["birch", "cedar", "cedar"]
    assert (
        "shop_b-data is not on birch with the stack's other data, because that node's disk is "
        "nearly full."
    ) in swarm.said


def test_new_data_does_not_join_a_drained_node(swarm):
    deploy(swarm, keeper("a"))
    swarm.nodes["birch"] = replace(swarm.nodes["birch"], availability="pause")
    assert deploy(swarm, keeper("a"), keeper("b")) == ["birch", "cedar"]
    assert reasons(swarm) == ["that node takes no new tasks."]
