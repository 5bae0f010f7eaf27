"""The Docker on an owner's laptop: the client with buildx and Compose, and an Engine of its own.

As with Docker Desktop, the Engine runs in a machine, and the client uses its socket. The machine
reaches no registry, so it is handed a stand-in for the base image.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from nodeagent.core import paths
from tests.lab.rig import conda, images, versions
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine
from tests.lab.standins.laptop import Laptop

ADDRESS = "10.10.0.3"
BASE_IMAGE = "busybox:1.37"
CONTAINERDS_STORE = "io.containerd.snapshotter.v1"  # in the DriverStatus of `docker info`
START_S = 300


def install_client(home: Path) -> None:
    """For a laptop whose DOCKER_CONFIG is `home`/docker."""
    plugins = home / "docker/cli-plugins"
    plugins.mkdir(parents=True, exist_ok=True)
    for link, program in {
        home / "bin/docker": conda.docker_client(),
        plugins / "docker-compose": conda.compose(),
        plugins / "docker-buildx": conda.buildx(),
    }.items():
        link.unlink(missing_ok=True)
        link.symlink_to(program)


def newest_engine() -> Path | None:
    """The `dockerd` that is named to the lab, or else the newest that an earlier run was given."""
    stored = (images.lab_dir() / "images").glob("trixie-engine-*/usr/bin/dockerd")

    def numbers(dockerd: Path) -> list[int]:
        return [int(part) for part in versions.version(dockerd).split("-")[0].split(".")[:3]]

    return versions.engine() or max(stored, key=numbers, default=None)


def choose_store(machine: Machine, *, has_containerds_store: bool) -> None:
    """Set up the Engine of a machine that is off. containerd's store gets the newest Engine."""
    if has_containerds_store and not versions.engine() and (dockerd := newest_engine()):
        versions.install_engine(dockerd, machine.root)
    features = {"containerd-snapshotter": has_containerds_store}
    machine.write(str(paths.DAEMON_JSON), json.dumps({"features": features}))


def uses_containerds_store(machine: Machine) -> bool:
    return CONTAINERDS_STORE in machine.sh("docker info --format {{.DriverStatus}}")


@contextlib.contextmanager
def running(laptop: Laptop, *, has_containerds_store: bool = False) -> Iterator[Machine]:
    """Give the laptop Docker until the block ends; yield the Engine's machine."""
    install_client(laptop.home)
    machine = laptop.lab.machine("desktop", address=ADDRESS)
    earlier = laptop.environment
    try:
        machine.write("/etc/cloud/cloud-init.disabled", "")
        choose_store(machine, has_containerds_store=has_containerds_store)
        machine.boot()
        machine.wait_booted(START_S)
        load = f"curl -sSf {laptop.lab.serve(images.box_archive())} | docker load"
        wait_until(lambda: machine.sh(load, timeout_s=START_S), START_S, "the laptop's Docker")
        machine.sh(f"docker tag {images.BOX_IMAGE} {BASE_IMAGE}")
        assert uses_containerds_store(machine) == has_containerds_store
        laptop.environment = {
            **earlier,
            "DOCKER_CONFIG": f"{laptop.home}/docker",
            "DOCKER_HOST": f"unix:///proc/{machine.leader}/root/run/docker.sock",
        }
        yield machine
    finally:
        laptop.environment = earlier
        machine.destroy()
