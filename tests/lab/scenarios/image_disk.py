"""A worker that keeps its images on a small disk, and services that fill it from a registry."""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass, field
from pathlib import Path

from nodeagent.agent.features import room
from nodeagent.agent.steps import mounts
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.data_disks import LOOP_DEVICES
from tests.lab.rig.host import Waiting, run, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.standins import registry

MB = 10**6
DISK_BYTES = 4000 * MB
IMAGE_BYTES = 300 * MB
MOUNT_POINT = "/srv/data"
ROUND_S = 90  # two rounds of an agent at rest, and a busy box
ON_WORKER = "--detach --network host --constraint node.role==worker --stop-signal KILL"


@dataclass
class Pair:
    """A server, a worker with the small disk, and their registry."""

    server: Machine
    worker: Machine
    registry_directory: Path
    versions: list[str] = field(default_factory=list)  # the digests of `app`, the oldest first

    def publish(self, name: str, size_bytes: int = MB) -> str:
        return registry.put_large(self.registry_directory, name, size_bytes)

    def give(self, service: str, image: str, options: str = "") -> None:
        """Create a service with this image, or update it."""
        if service in self.server.sh("docker service ls --format '{{.Name}}'").split():
            command = f"update --detach --force {options} --image {image} {service}"
        else:
            command = f"create {ON_WORKER} {options} --name {service} {image} sleep 9999"

        def is_taken() -> bool | Waiting:
            """The Swarm refuses an update during which it has noted the end of the one before."""
            done = self.server.run("sh", "-c", f"docker service {command}", check=False)
            assert done.returncode == 0 or "update out of sequence" in done.stderr, done.stderr
            return done.returncode == 0 or Waiting(done.stderr)

        wait_until(is_taken, 30, f"the Swarm to take the update of {service}")

    def deploy(self, service: str, image: str, options: str = "") -> None:
        """Do `give`, and return when the new task runs."""
        before = self.containers(service)
        self.give(service, image, options)
        self.wait_new_task(service, before)

    def containers(self, service: str) -> set[str]:
        label = f"com.docker.swarm.service.name={service}"
        return set(self.worker.sh(f"docker ps -q --filter label={label}").split())

    def wait_new_task(self, service: str, before: set[str]) -> None:
        wait_until(lambda: self.containers(service) - before, 120, f"a new task of {service}")

    def publish_version(self) -> str:
        """Put the next large image of `app` into the registry, and return its name."""
        name = f"app:{len(self.versions) + 1}"
        self.versions.append(self.publish(name, IMAGE_BYTES))
        return f"{registry.ENDPOINT}/{name}"

    def id_of(self, image: str) -> str:
        """The id of an image on the worker; "" if it is not there."""
        return self.worker.sh(f"docker image inspect -f '{{{{.Id}}}}' {image}", check=False).strip()

    def versions_left(self) -> list[str]:
        listed = self.worker.sh("docker images --all --digests --no-trunc")
        return [digest for digest in self.versions if digest in listed]

    def free_bytes(self) -> int:
        disk = os.statvfs(cluster.inside(self.worker, MOUNT_POINT))
        return disk.f_bavail * disk.f_frsize

    def wake_agent(self) -> None:
        """Have the worker's next round now, not in half a minute: it watches these keys."""
        cluster.ask_consul(
            self.server, "kv/nodeagent/demo/worker/wake", "-XPUT", f"-d{time.time()}"
        )

    def wait_message(self, words: str) -> str:
        self.wake_agent()

        def message() -> str | Waiting:
            said = str(cluster.status(self.worker)["steps"]["room"]["sentence"])
            return said if words in said else Waiting(said)

        return wait_until(message, ROUND_S, f"the step room to say {words!r}")

    def wait_judged(self, *ids: str) -> None:
        file = cluster.inside(self.worker, str(room.ORIGINS_FILE))

        def are_noted() -> bool:
            return file.exists() and all(id_ in file.read_text("utf-8") for id_ in ids)

        self.wake_agent()
        wait_until(are_noted, ROUND_S, f"a note of {ids}")

    def wait_newest_judged(self) -> None:
        self.wait_judged(self.id_of(f"{registry.ENDPOINT}/app@{self.versions[-1]}"))

    def wait_free_space(self) -> None:
        def has_free_space() -> bool | Waiting:
            return self.free_bytes() > DISK_BYTES / 6 or Waiting(cluster.status(self.worker))

        self.wake_agent()
        wait_until(has_free_space, ROUND_S, "free space on the disk")

    def removals(self) -> list[str]:
        lines = self.worker.journal("nodeagent").splitlines()
        return [line for line in lines if "remove the image" in line]


def attach_disk(machine: Machine) -> None:
    """Have a new machine keep images on a small disk, whichever store its Engine has."""
    file = f"var/lib/docker/{machine.id}.img"
    run("truncate", f"--size={DISK_BYTES}", machine.volumes / file)
    run("mkfs.ext4", "-q", machine.volumes / file, timeout_s=60)
    devices = f"c! /dev/loop-control 0600 - - - 10:237\n{LOOP_DEVICES}"
    machine.write("/etc/tmpfiles.d/loop.conf", devices)
    machine.write("/etc/fstab", f"/{file} {MOUNT_POINT} ext4 loop 0 0\n")
    machine.write(str(paths.DAEMON_JSON), json.dumps({"data-root": f"{MOUNT_POINT}/docker"}))
    containerd = f'root = "{MOUNT_POINT}/containerd"\ndisabled_plugins = ["cri"]\n'
    machine.write(str(mounts.CONTAINERD_CONFIG), containerd)
