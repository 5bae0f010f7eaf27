"""The reader goes on through the README; between its sections, the steps try what it promises."""

from __future__ import annotations

import json

from nodeagent.core import paths
from tests.journeys.readme.conftest import ADDRESSES, TIMEOUT_S, UNINSTALL, wait_tasks
from tests.lab.clusters import cluster
from tests.lab.observers import wire
from tests.lab.observers.units import engine_pid
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import duplicate_addresses
from tests.lab.scenarios.published_ports import fetches, scan
from tests.lab.standins.reader import Reader, asking

DOCKER = "nodeagent ssh demo -- docker"


def wait_answers(client: Lab | Machine, port: int) -> None:
    """Wait until every node has answered the client on this port."""
    silent = set(ADDRESSES.values())

    def have_all_answered() -> bool | Waiting:
        silent.difference_update([at for at in silent if fetches(client, f"http://{at}:{port}")])
        return not silent or Waiting(silent)

    wait_until(have_all_answered, TIMEOUT_S, f"all nodes to answer on port {port}", pause_s=1)


def test_all_machines_have_joined(founder: Reader) -> None:
    listed = founder.laptop.must(f"{DOCKER} node ls --format {{{{.Hostname}}}}:{{{{.Status}}}}")
    assert {f"{name}:Ready" for name in ADDRESSES} <= set(listed.split())


def test_every_node_answers_and_a_task_reaches_the_virtual_address(
    reader: Reader, nodes: list[Machine]
) -> None:
    with wire.listening(reader.laptop.lab, "Hello, world") as seen:
        wait_answers(reader.laptop.lab, 80)
        assert seen.packets == [], "VXLAN is on the wire in the clear"
    info = "docker info --format '{{.CgroupVersion}} {{.MemoryLimit}} {{.SwapLimit}}'"
    assert nodes[-1].sh(info, timeout_s=TIMEOUT_S) == "2 true true"
    node = next(node for node in nodes if node.sh("docker ps -qf name=hello_web"))
    ask = "docker exec $(docker ps -qf name=hello_web | head -n 1) wget -qO- web"
    assert node.sh(ask, timeout_s=TIMEOUT_S) == "Hello, world"

    def is_in_consul() -> bool | Waiting:
        instances = json.loads(cluster.ask_consul(nodes[0], "health/service/hello-web?passing"))
        places = {(each["Node"]["Address"], each["Service"]["Port"]) for each in instances}
        return places == {(address, 80) for address in ADDRESSES.values()} or Waiting(places)

    wait_until(is_in_consul, TIMEOUT_S, "the published port to be in Consul", pause_s=2)


def test_an_update_loses_no_request(lab: Lab, reader: Reader) -> None:
    wait_answers(lab, 80)
    with asking(lab, ADDRESSES["server1"]) as answers:
        reader.follow(before="nodeagent push")
    print(answers)
    assert set(answers) == {"Hello, world", "Hello again"}


def test_a_push_that_restarts_docker_loses_no_request(
    lab: Lab, reader: Reader, nodes: list[Machine]
) -> None:
    """The client asks a node that has a task, and the Engine is restarted on another such node.

    The node without a task gets the new one, and creates the stack's network for it. Its Engine
    updates no load balancer meanwhile (moby 26.1, libnetwork, `networkLocker`), which on these
    machines takes longer than the 2 s by which a task's stop is announced.
    """
    reader.follow(before="nodeagent push")
    running = "docker service ps -f desired-state=running --format {{.Node}} hello_web"
    with_task = nodes[0].sh(running).split()
    asked, *_, node = (each for each in nodes if each.name in with_task)
    engine = engine_pid(node)
    own_settings = reader.laptop.home / f"demo/nodes/{node.name}.yaml"
    own_settings.parent.mkdir(exist_ok=True)
    own_settings.write_text("engine: {options: {log-driver: local}}\n")
    with asking(lab, ADDRESSES[asked.name]) as answers:
        reader.follow(before="nodeagent status")
        wait_tasks(nodes[0], "hello_web", 3)
    print(answers)
    assert engine_pid(node) != engine
    assert set(answers) == {"Hello again"}


def test_only_public_ports_of_ingress_answer_a_stranger(
    lab: Lab, reader: Reader, nodes: list[Machine]
) -> None:
    reader.follow(before="nodeagent status")
    template = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"
    image = nodes[0].sh(f"docker service inspect -f {template} hello_web")
    create = "service create --detach --no-resolve-image --init --name admin --publish 8080:80"
    reader.laptop.must(f"{DOCKER} {create} {image}")
    wait_answers(lab, 80)
    wait_answers(nodes[-1], 8080)
    assert not [at for at in ADDRESSES.values() if fetches(lab, f"http://{at}:8080")]
    assert scan(lab, "2377,7946,8300,8301", at=",".join(ADDRESSES.values())) == set()
    reader.laptop.must(f"{DOCKER} service rm admin")


def test_a_power_cut_loses_only_what_was_not_synced(
    lab: Lab, reader: Reader, nodes: list[Machine]
) -> None:
    reader.follow(before="nodeagent status")
    specs = [node.read(str(paths.SPEC)) for node in nodes]
    for node in nodes:
        node.write("/root/not-synced", "lost")
        node.kill()
    for node in nodes:
        node.boot()
    cluster.wait_ready(nodes, TIMEOUT_S)
    assert "lost" not in {node.peek("/root/not-synced") for node in nodes}
    assert [node.read(str(paths.SPEC)) for node in nodes] == specs
    wait_tasks(nodes[0], "hello_web", 3)
    wait_answers(lab, 80)


def test_a_node_is_healthy(reader: Reader, nodes: list[Machine]) -> None:
    """One node is diagnosed, and not all as in the README.

    Four at once keep these machines so busy that Consul calls its servers unhealthy.
    After the power cut, Docker has sometimes given two nodes the same address.
    The journey `laptop` diagnoses all nodes, and types the README's last lines, which uninstall.
    """
    reader.follow(before="nodeagent diagnose")
    duplicate_addresses.mend(nodes, "hello_default")
    of_all = reader.left.pop(0)
    reader.laptop.must(f"{of_all.text} --node server1 --wait --timeout {TIMEOUT_S}")
    assert reader.left == UNINSTALL
