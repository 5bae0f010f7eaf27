"""What is seen of containers, by files that are written as dockerd writes them.

The lab has them from a real Engine.
"""

from __future__ import annotations

import json
import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from queue import Queue

import pytest

from nodeagent.machine.docker.containers import (
    CONFIG_FILE,
    PublishedPort,
    RunningContainer,
    parse_container,
)
from nodeagent.machine.docker.watcher import ContainerWatcher
from nodeagent.machine.model import JsonObject

#: An id that a process of ours has among its cgroups, as a container's has the container's.
ID = Path("/proc/self/cgroup").read_text("ascii").splitlines()[0]
WAIT_S = 20


def file(name: str, **state: object) -> JsonObject:
    return {
        "ID": ID,
        "Name": f"/{name}",
        "State": {"Running": True, "Pid": os.getpid(), **state},
        "Config": {
            "Image": "nginx:1.27",
            "Env": ["A=secret", "SERVICE_TAGS=a=b"],
            "Labels": {"SERVICE_NAME": "web", "a": "b"},
        },
        "NetworkSettings": {
            "Networks": {"bridge": {}},
            "Ports": {
                "443/tcp": None,
                "80/tcp": [
                    {"HostIp": "::", "HostPort": "8080"},
                    {"HostIp": "0.0.0.0", "HostPort": "8080"},
                ],
            },
        },
    }


def write(directory: Path, content: JsonObject) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    temporary = directory / f".tmp-{CONFIG_FILE}"
    temporary.write_text(json.dumps(content))
    temporary.rename(directory / CONFIG_FILE)


Next = Callable[[], list[str]]


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "containers").mkdir()
    return tmp_path


@pytest.fixture
def next_names(root: Path) -> Next:
    """The names of the containers, as they are reported next."""
    reported: Queue[tuple[RunningContainer, ...]] = Queue()
    threading.Thread(
        target=ContainerWatcher(lambda: root).watch,
        args=(reported.put, threading.Event()),
        daemon=True,
    ).start()
    return lambda: sorted(container.name for container in reported.get(timeout=WAIT_S))


def test_each_change_is_reported(root: Path, next_names: Next) -> None:
    assert next_names() == []
    containers = root / "containers"
    write(containers / "a", file("a"))
    assert next_names() == ["a"]
    write(containers / "b", file("b"))
    assert next_names() == ["a", "b"]
    write(containers / "a", file("a", Paused=True))
    assert next_names() == ["b"]
    write(containers / "a", file("a"))
    assert next_names() == ["a", "b"]
    write(containers / "a", file("a", Running=False))
    assert next_names() == ["b"]
    write(containers / "c", file("c"))
    assert next_names() == ["b", "c"]
    shutil.rmtree(containers / "b")
    assert next_names() == ["c"]


def test_a_container_that_ran_before_is_reported_at_once(root: Path, next_names: Next) -> None:
    write(root / "containers/a", file("a"))
    while next_names() != ["a"]:  # it may have begun before
        pass


def test_a_file_that_outlived_its_container_counts_for_nothing(root: Path) -> None:
    """So it is after a power cut: another process has the number by now."""
    write(root / "containers/a", {**file("a"), "ID": "4f5a4f5a"})
    write(root / "containers/b", file("b", Pid=2**22 + 1))
    write(root / "containers/c", {"no": "container"})
    write(root / "231072.231072/containers/d", file("d"))  # as with userns-remap
    reported: Queue[tuple[RunningContainer, ...]] = Queue()
    watch = ContainerWatcher(lambda: root).watch
    threading.Thread(target=watch, args=(reported.put, threading.Event()), daemon=True).start()
    assert [container.name for container in reported.get(timeout=WAIT_S)] == ["d"]


class Engine:
    """Reports which containers are healthy; an Engine since 25.0 does not write that down."""

    def __init__(self) -> None:
        self.healthy: frozenset[str] | None = frozenset()
        self.queries = 0

    def __call__(self) -> frozenset[str] | None:
        self.queries += 1
        return self.healthy


def test_health_comes_from_the_engine(root: Path) -> None:
    engine = Engine()
    reported: Queue[tuple[RunningContainer, ...]] = Queue()
    watch = ContainerWatcher(lambda: root, engine).watch
    threading.Thread(target=watch, args=(reported.put, threading.Event()), daemon=True).start()
    assert reported.get(timeout=WAIT_S) == ()
    write(root / "containers/a", file("a"))
    assert [container.health for container in reported.get(timeout=WAIT_S)] == [""]
    assert engine.queries == 0, "nobody here has a HEALTHCHECK"
    write(root / "containers/a", file("a", Health={"Status": "starting"}))
    assert [container.health for container in reported.get(timeout=WAIT_S)] == ["starting"]
    for healthy, expected in ((frozenset({ID}), "healthy"), (frozenset(), "starting")):
        engine.healthy = healthy
        assert [container.health for container in reported.get(timeout=WAIT_S)] == [expected]
    engine.healthy = None  # it does not answer: what it said last still counts
    queries = engine.queries
    while engine.queries < queries + 2:
        pass
    assert reported.empty()


def test_a_containers_settings_are_read_from_its_file() -> None:
    container = parse_container(json.dumps(file("web", Health={"Status": "healthy"})))
    assert container == RunningContainer(
        id=ID,
        name="web",
        image="nginx:1.27",
        pid=os.getpid(),
        ports=(PublishedPort(80, "tcp", "", 8080),),
        variables=(("SERVICE_TAGS", "a=b"),),
        labels=(("SERVICE_NAME", "web"),),
        health="healthy",
    )


def test_on_the_machines_own_network_a_port_is_the_machines() -> None:
    content = file("web")
    content["Config"]["ExposedPorts"] = {"80/tcp": {}, "53/udp": {}}
    content["NetworkSettings"] = {"Networks": {"host": {}}, "Ports": {}}
    container = parse_container(json.dumps(content))
    assert container.ports == (PublishedPort(53, "udp", "", 53), PublishedPort(80, "tcp", "", 80))


def test_ports_for_this_machine_alone_and_unpublished_ones_do_not_count() -> None:
    content = file("web")
    content["NetworkSettings"]["Ports"]["80/tcp"] = [{"HostIp": "127.0.0.1", "HostPort": "8080"}]
    assert parse_container(json.dumps(content)) is None


def test_a_task_ends_before_its_process_hears_of_it() -> None:
    """The Engine records a stop first. It does so for any signal, so this is only for tasks."""
    content = {**file("web.2.x4k1"), "HasBeenManuallyStopped": True}
    assert parse_container(json.dumps(content)) is not None
    content["Config"]["Labels"] = {
        "com.docker.swarm.task.id": "x4k1",
        "com.docker.swarm.task.name": "web.2.x4k1",
        "com.docker.swarm.service.name": "web",
    }
    assert parse_container(json.dumps(content)) is None
    task = parse_container(json.dumps({**content, "HasBeenManuallyStopped": False}))
    assert (task.service, task.slot) == ("web", "2")
