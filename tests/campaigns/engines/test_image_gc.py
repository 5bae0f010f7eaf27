"""A worker's disk of 4 GB, on which a service gets one image of 300 MB after the other.

They come until two have been removed, and the agent is woken after each. With
`NODEAGENT_ROOM_MINUTES=60` one comes each minute for an hour, and the agent keeps its own pace. The
tests go on from each other, on the same two machines.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from nodeagent.core import paths
from tests import time_limits
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios.image_disk import (
    DISK_BYTES,
    IMAGE_BYTES,
    MB,
    MOUNT_POINT,
    ROUND_S,
    Pair,
    attach_disk,
)
from tests.lab.standins import registry

pytestmark = pytest.mark.in_order

NODES = {"server-r1": "10.10.3.81", "worker-r1": "10.10.3.82"}
MINUTES = int(os.environ.get("NODEAGENT_ROOM_MINUTES", "0"))


@pytest.fixture(scope="module")
def pair(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    directory = tmp_path_factory.mktemp("registry")
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(NODES))
    server, worker = machines = cluster.make(lab, file, NODES)
    attach_disk(worker)
    with registry.started(lab, directory, is_open=True) as authority:
        for machine in machines:
            registry.trust(machine, authority)
        with cluster.ready(machines):
            if "snapshotter" in worker.sh("docker info -f '{{.DriverStatus}}'"):
                # It keeps an image packed and unpacked: five tasks would hold 3 GB.
                server.sh("docker swarm update --task-history-limit 3")
            yield Pair(server, worker, directory)


@dataclass(frozen=True)
class SmallImages:
    """Their ids, by what has happened to them."""

    staying: dict[str, str]
    going: dict[str, str]


@pytest.fixture(scope="module")
def small(lab: Lab, pair: Pair) -> SmallImages:
    """Images that came in all other ways, before the large ones."""
    there = registry.ENDPOINT
    for name in ("pulled:1", "pulled:2", "tagged:1", "base:1", "bare:1", "moving:latest"):
        pair.publish(name)
    by_digest = f"{there}/pulled@{pair.publish('pulled:3')}"
    pinned_latest = f"{there}/pinned@{pair.publish('pinned:latest')}"
    pair.worker.sh(
        f"""
        docker pull {there}/pulled:1; docker pull {there}/pulled:2; docker pull {by_digest}
        curl -sSf {lab.serve(images.box_archive())} | docker load
        printf 'FROM {images.BOX_IMAGE}\\nLABEL by=hand\\n' | docker build -t built:1 -
        """,
        timeout_s=120,
    )
    staying = {
        "pulled, then a service's bare tag": pair.id_of(f"{there}/pulled:1"),
        "pulled, then pinned by a service": pair.id_of(f"{there}/pulled:2"),
        "pulled by digest": pair.id_of(by_digest),
        "loaded": pair.id_of(images.BOX_IMAGE),
        "built, and at once a service's": pair.id_of("built:1"),
    }
    bare = "--no-resolve-image"
    pair.deploy("built", "built:1", bare)
    pair.deploy("moving", f"{there}/moving", bare)
    pair.deploy("bare", f"{there}/bare:1", bare)
    pair.deploy("pinned", f"{there}/pinned")
    going = {
        "a bare tag that has moved on": pair.id_of(f"{there}/moving"),
        "a bare tag": pair.id_of(f"{there}/bare:1"),
        "a pinned tag that has moved on": pair.id_of(pinned_latest),
    }
    for name in ("tagged", "base"):
        pair.deploy(name, f"{there}/{name}:1")
    ids = "docker ps -q --filter name=NAME | xargs docker inspect -f '{{.Image}}'"
    staying["the Swarm's, then tagged"] = tagged = pair.worker.sh(ids.replace("NAME", "tagged"))
    staying["the Swarm's, then built on"] = base = pair.worker.sh(ids.replace("NAME", "base"))

    # The Engine pulls this one, and then fails to create a container.
    rejected = f"{there}/rejected@{pair.publish('rejected:1')}"
    pair.give("rejected", rejected, "--restart-condition none --mount type=bind,src=/no,dst=/no")
    going["never in a container"] = wait_until(lambda: pair.id_of(rejected), 60, "a pull")
    pair.wait_judged(*staying.values(), *going.values())

    pair.worker.sh(f"docker tag {tagged} {there}/tagged:mine")
    pair.worker.sh(f"printf 'FROM {base}\\nLABEL by=hand\\n' | docker build -t child:1 -")
    pair.deploy("built", f"{there}/pulled:1", bare)
    pair.deploy("tagged", f"{there}/pulled:2")
    pair.publish("moving:latest")
    pair.deploy("moving", f"{there}/moving", bare)
    staying["a bare tag in use"] = pair.id_of(f"{there}/moving")
    for label in ("the one before a pinned tag", "a pinned tag in use"):
        digest = pair.publish("pinned:latest")
        pair.deploy("pinned", f"{there}/pinned:latest")
        staying[label] = pair.id_of(f"{there}/pinned@{digest}")
    pair.wait_judged(*staying.values())
    pair.server.sh("docker service rm built bare tagged base rejected")
    pair.server.sh("docker service scale --detach moving=0")
    assert all(staying.values())
    assert all(going.values())
    return SmallImages(staying, going)


@contextlib.contextmanager
def free_space_watched(pair: Pair) -> Iterator[list[int]]:
    """Give a list that gets the disk's free bytes ten times a second."""
    samples = [pair.free_bytes()]
    stop = threading.Event()

    def watch() -> None:
        while not stop.wait(0.1):
            samples.append(pair.free_bytes())

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield samples
    finally:
        stop.set()
        thread.join()


@pytest.mark.usefixtures("small")
def test_plan_names_an_image_while_there_is_free_space(pair: Pair) -> None:
    pair.wait_message("these are removed unless")
    plan = " ".join(pair.worker.sh("nodeagent plan").split())
    summary = plan.partition(" room ")[2]
    print(summary)
    assert f"{registry.ENDPOINT}/rejected@sha256:" in summary
    assert pair.removals() == []


@pytest.mark.usefixtures("small")
def test_removing_images_keeps_the_disk_from_filling(pair: Pair) -> None:
    began = time.monotonic()
    with free_space_watched(pair) as samples:
        for number in range(MINUTES or DISK_BYTES // IMAGE_BYTES + 1):
            time_limits.begin_anew()
            pair.deploy("app", pair.publish_version())
            if MINUTES:
                # The pace is what is tested: the next image comes, however full the disk is.
                time.sleep(max(0.0, began + 60 * (number + 1) - time.monotonic()))
            else:
                pair.wait_free_space()
                if len(pair.versions) - len(pair.versions_left()) >= 2:
                    break
    left = pair.versions_left()
    print(
        f"{len(pair.versions)} images in {time.monotonic() - began:.0f} s, {len(left)} left; "
        f"least free: {min(samples) // MB} MB in {len(samples)} samples"
    )
    assert min(samples) > 100 * MB
    assert len(left) < len(pair.versions)
    assert left == pair.versions[-len(left) :], "the oldest go first"
    assert "no space left" not in pair.worker.journal("docker")


def test_with_never_the_disk_fills_and_the_agent_gets_it_free_again(pair: Pair) -> None:
    spec = pair.worker.read(str(paths.SPEC))
    pair.worker.write(str(paths.SPEC), f"{spec}disk:\n  keep_free: never\n")
    pair.wait_message("never")
    left = pair.versions_left()

    def is_full_after_one_more() -> bool:
        before = pair.containers("app")
        pair.give("app", pair.publish_version())

        def is_full() -> bool:
            return "no space left" in pair.worker.journal("docker")

        wait_until(lambda: pair.containers("app") - before or is_full(), 120, "a task or an error")
        pair.wait_newest_judged()
        return is_full()

    assert any(is_full_after_one_more() for _ in range(6))
    assert set(left) <= set(pair.versions_left())
    # The pull would be tried for ever. What takes the last byte here is like a log that grows.
    pair.server.sh("docker service scale --detach app=0")
    pair.worker.sh(f"cat /dev/zero > {MOUNT_POINT}/log", check=False)
    pair.worker.write(str(paths.SPEC), spec)
    pair.wake_agent()
    wait_until(lambda: left[0] not in pair.versions_left(), ROUND_S, "the oldest image to go")
    pair.wait_free_space()
    pair.worker.sh(f"rm {MOUNT_POINT}/log")


def test_images_that_are_needed_or_were_pulled_by_hand_outlast_all_others(
    lab: Lab, pair: Pair, small: SmallImages
) -> None:
    """No container holds the image of the rollback here, and no registry has it."""
    for _ in range(2):
        pair.deploy("app", pair.publish_version(), "--replicas 1")
        pair.wait_free_space()
    pair.wait_newest_judged()
    lab.stop("registry")
    pair.worker.sh("docker container prune --force")
    spec = pair.worker.read(str(paths.SPEC))
    pair.worker.write(str(paths.SPEC), f"{spec}disk:\n  keep_free: 90%\n")
    print(pair.wait_message("no image can be removed"))
    assert pair.versions_left() == pair.versions[-2:]
    assert [label for label, id_ in small.going.items() if pair.id_of(id_)] == []
    assert [label for label, id_ in small.staying.items() if not pair.id_of(id_)] == []

    before = pair.containers("app")
    pair.server.sh("docker service rollback --detach app")
    pair.wait_new_task("app", before)
    [container] = pair.containers("app") - before
    assert pair.versions[-2] in pair.worker.sh(f"docker inspect {container}")
    print(f"rolled back without a registry; {len(pair.removals())} removals in all")
