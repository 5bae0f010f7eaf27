"""Releases under a client, and the ports of a cluster with the default settings."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

import pytest
import yaml

from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import finding_with
from tests.lab.rig import images, pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import served_releases
from tests.lab.scenarios.published_ports import fetches, scan
from tests.lab.scenarios.served_releases import (
    CHECK,
    DNSRR,
    NEVER_HEALTHY,
    PER_S,
    UNTIL_STOPPED,
    UPDATES,
    program,
    server,
)
from tests.lab.scenarios.volumes import Owner

pytestmark = pytest.mark.in_order
CADDYFILE = pages.printed("recipes.md", "lb_try_duration 30s").replace("shop.example.com", ":80")


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    home = tmp_path_factory.mktemp("laptop")
    with served_releases.new_cluster(lab, home, {"server1": 11, "worker1": 21}) as made:
        made.laptop.must(command(made, 0))
        yield made


def command(owner: Owner, release: int, **services) -> str:
    worker = program(f"sleep 1d & {UNTIL_STOPPED}", environment={"RELEASE": release})
    worker["healthcheck"] = {"test": "true"}
    usual = {"web": server(f"v{release}", healthcheck=CHECK), "worker": worker}
    file = served_releases.write_stack(owner.laptop.home, "shop", usual | services, CADDYFILE)
    return f"nodeagent deploy demo {file}"


def client(owner: Owner):
    url = f"http://{owner['server1'].address}/"
    return served_releases.requesting(owner.lab, owner.laptop.home / "answers", [url], PER_S)


def texts(answers) -> Counter[str]:
    found = Counter(each.text for each in answers)
    print(found)
    return found


def worker_runs(owner: Owner) -> list[tuple[str, str]]:
    """When each container of the worker that still exists has started and ended."""
    times = "--format '{{.State.StartedAt}} {{.State.FinishedAt}}'"
    script = f"docker ps -aqf name=shop_worker | xargs -r docker inspect {times}"
    lines = [line for node in owner.machines.values() for line in node.sh(script).splitlines()]
    return sorted(tuple(line.split()) for line in lines)


def test_updates_fail_no_request_and_a_worker_never_runs_twice(owner: Owner) -> None:
    with client(owner) as answers:
        for release in range(1, UPDATES + 1):
            owner.laptop.must(command(owner, release))
            runs = worker_runs(owner)
            assert len(runs) > 1
            assert all(start < end <= later for (start, end), (later, _) in pairwise(runs))
    assert set(texts(answers)) == {f"v{release}" for release in range(UPDATES + 1)}


def test_a_bad_release_fails_no_request_and_is_taken_back(owner: Owner) -> None:
    with client(owner) as answers:
        said = owner.laptop.type(command(owner, 11, web=NEVER_HEALTHY))
    assert set(texts(answers)) == {"v10"}
    assert said.endswith("Stack shop runs release 11, as before.\nexit 3")
    assert said.count("no such table") == 1
    assert "nodeagent rollback" not in said
    inspect = "docker service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Env}} shop_worker"
    assert owner["server1"].sh(inspect) == "[RELEASE=10]"
    assert "No service changes." in owner.laptop.must(command(owner, 10))


def test_a_task_that_crashes_three_seconds_after_it_was_healthy_fails(owner: Owner) -> None:
    check = {"test": "wget -qO- 127.0.0.1:8080 && touch /tmp/checked"}
    crash = "until [ -e /tmp/checked ]; do sleep 0.1; done; sleep 3; exit 1"
    said = owner.laptop.type(command(owner, 12, web=server("v12", then=crash, healthcheck=check)))
    assert said.endswith("as before.\nexit 3")
    assert owner.lab.run("curl", "-s", f"http://{owner['server1'].address}").stdout == "v10\n"


def test_a_killed_bad_release_keeps_the_old_task_and_says_that_it_is_mixed(owner: Owner) -> None:
    manager, laptop = owner["server1"], owner.laptop
    state = "docker service inspect -f {{.UpdateStatus.State}} shop_web"
    with client(owner) as answers:
        laptop.must(
            f"{command(owner, 13, web=NEVER_HEALTHY)} >said & "
            "until grep -q 'shop_web: updating' said; do sleep 0.1; done; kill -9 $!"
        )
        wait_until(lambda: manager.sh(state) == "paused", 60, "the Swarm to pause the update")

        def services() -> dict[str, str]:
            listed = json.loads(laptop.must("nodeagent ps demo --json").removesuffix("exit 0"))
            return {each["name"]: each["state"] for each in listed["services"]}

        wait_until(lambda: services()["shop_worker"] == "mixed", 60, "the worker to be mixed")
        assert services()["shop_web"] != "up"
        assert "stack shop is mixed" in laptop.type("nodeagent diagnose demo --all")
        [rollback] = re.findall(r"nodeagent rollback .*", laptop.must("nodeagent ps demo"))
        laptop.must(f"{rollback} --yes")
    assert set(texts(answers)) == {"v10"}
    assert set(services().values()) == {"up"}


def test_the_images_own_check_is_run_each_second_too(owner: Owner) -> None:
    dockerfile = f"FROM {images.BOX_IMAGE}\nHEALTHCHECK --interval=1h CMD {CHECK['test']}\n"
    cluster.on_all(owner.machines.values(), f"echo '{dockerfile}' | docker build -t checked:1 -")
    owner.laptop.must(f"{command(owner, 14, web=server('v14', image='checked:1'))} --timeout 120")


# -- Ports


def published(port: int, target: int = 8080, **more) -> dict:
    ports = [{"published": port, "target": target, "mode": "host", **more}]
    return server("v1", ports=ports, deploy=DNSRR | {"mode": "global"})


def from_outside(owner: Owner) -> set[str]:
    addresses = ",".join(each.address for each in owner.machines.values())
    return {each.split()[1] for each in scan(owner.lab, "80,5432,8081,8082", at=addresses)}


def test_only_the_public_ports_answer_and_the_printed_command_opens_one(owner: Owner) -> None:
    node, other, laptop = owner["server1"], owner["worker1"], owner.laptop
    services = {"db": published(5432), "admin": published(8081)}
    services["debug"] = published(8082, host_ip="127.0.0.1")
    file = served_releases.write_stack(laptop.home, "ports", services)
    said = laptop.must(f"nodeagent deploy demo {file}")
    assert from_outside(owner) == {"80/tcp"}
    assert fetches(other, f"http://{node.address}:5432")
    assert [fetches(each, "http://127.0.0.1:8082") for each in (node, other)] == [True, True]
    assert not fetches(other, f"http://{node.address}:8082")
    assert not fetches(node, f"http://{other.address}:8082")
    from_container = f"docker run --rm --init {images.BOX_IMAGE} timeout 3 wget -qO- {node.address}"
    assert [node.sh(f"{from_container}:{it}", check=False) for it in (8081, 8082)] == ["v1", ""]

    [opening] = re.findall(r"nodeagent push .*8081", said)
    laptop.must(opening)
    assert from_outside(owner) == {"80/tcp", "8081/tcp"}


def test_no_other_port_answers_during_a_reboot(owner: Owner) -> None:
    node, seen = owner["worker1"], set()

    def is_back() -> bool:
        seen.update(from_outside(owner))
        return fetches(owner["server1"], f"http://{node.address}:5432")

    node.reboot()
    wait_until(is_back, 180, "the node's tasks")
    assert seen | from_outside(owner) == {"80/tcp", "8081/tcp"}


def test_without_the_filter_an_open_database_is_reported_and_the_fix_closes_it(
    owner: Owner,
) -> None:
    laptop, settings = owner.laptop, owner.laptop.home / "demo/cluster.yaml"
    laptop.must("nodeagent undeploy demo ports --yes")
    content = yaml.safe_load(settings.read_text())
    del content["ports"]["public"]
    settings.write_text(yaml.safe_dump(content))
    laptop.must("nodeagent push demo")
    database = program("exec httpd -f -p 5432", stop_signal="KILL")
    database["ports"] = [{"published": 5432, "target": 5432, "mode": "host"}]
    file = served_releases.write_stack(laptop.home, "rows", {"db": database})
    assert owner.refused(f"nodeagent deploy demo {file}") == ["nodeagent push demo --public 80"]

    options = "--name rows --publish mode=host,published=5432,target=5432 --endpoint-mode dnsrr"
    owner["server1"].sh(f"docker service create {options} {images.BOX_IMAGE} httpd -f -p 5432")
    assert "5432/tcp" in from_outside(owner)
    [fix] = finding_with(owner["server1"], "use.exposed", "PostgreSQL")["fix"]
    laptop.must(fix)
    assert from_outside(owner) == {"80/tcp"}
