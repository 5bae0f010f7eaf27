"""The System Engine of one machine, and what runs in it: Consul, and classic Swarm's containers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.classic import classic_swarm
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.machine.model import Container, ContainerState, EngineInfo, Entry, SwarmInfo


def _file_of(container: str) -> Path:
    """Return the file that keeps a container on the Engine's disk."""
    return paths.SYSTEM_CONTAINERS / container / "config.v2.json"


class FakeSystemEngine:
    """Fulfils `ContainerEngine`. Containers are known by their names."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.images: set[str] = set()
        self.outdated: set[str] = set()  # containers whose image has a newer one of its name
        self.registry: set[str] = {"hashicorp/consul:1.21", "swarm:1.2.9"}  # what can be pulled
        self.containers: dict[str, ContainerState] = {}
        self.definitions: dict[str, Container] = {}  # as they were given to `run_container`
        self.not_restarted: set[str] = set()  # they stay as they are when their process ends
        self.runs = 0  # how many containers were created
        self.lives: Counter[str] = Counter()  # how often each container's process has started
        self.manager_session = ""  # with which the running Swarm manager competes for the lead
        self.manager_tls = ("", "")  # certificate and CAs that this manager has read at its start

    @property
    def _is_up(self) -> bool:
        return self.machine.systemd.units[paths.SYSTEM_ENGINE_UNIT].is_active

    def _require_running(self) -> None:
        """Raise HostError unless the System Engine runs."""
        if not self._is_up:
            raise HostError("ask", "the System Engine", "connection refused")

    def _require_container(self, operation: str, name: str) -> None:
        """Raise HostError unless the System Engine runs and has this container."""
        self._require_running()
        if name not in self.containers:
            raise HostError(operation, name, "no such container")

    def info(self) -> EngineInfo | None:
        self.machine.require_answer("the System Engine")
        if not self._is_up:
            return None
        return EngineInfo("26.1.5", {"log-driver": "json-file"}, SwarmInfo())

    # Images.

    def has_image(self, image: str) -> bool:
        self._require_running()
        return image in self.images

    def load_image(self, archive: Path, alive: Callable[[], None]) -> tuple[str, ...]:
        self._require_running()
        alive()
        if not self.machine.files.exists(archive):
            raise HostError("load an image into", "the System Engine", f"no file {archive}")
        self.images.add("from/archive:1")
        return ("from/archive:1",)

    def save_image(self, image: str, archive: Path) -> None:
        self._require_running()
        if image not in self.images:
            raise HostError("save an image of", "the System Engine", f"No such image: {image}")
        self.machine.files.write(archive, f"{image} as a file", 0o600)

    def pull_image(self, image: str, alive: Callable[[], None]) -> None:
        self._require_running()
        if image not in self.registry:
            raise HostError("pull", image, "manifest unknown")
        alive()
        self.images.add(image)

    def remove_images(self) -> None:
        self._require_running()
        self.images.clear()

    # Containers.

    def container(self, name: str) -> ContainerState | None:
        self._require_running()
        return self.containers.get(name)

    def has_running(self, name: str) -> bool:
        container = self.containers.get(name)
        return container is not None and container.status == "running"

    def run_container(self, container: Container) -> None:
        self._require_running()
        if container.image not in self.images:
            raise HostError("run", container.name, f"no image {container.image}")
        self.containers[container.name] = ContainerState(container.definition, "running")
        self.not_restarted.discard(container.name)
        self.outdated.discard(container.name)
        self.definitions[container.name] = container
        self.machine.files.write(_file_of(container.name), "", 0o600)
        self.start_process(container.name)
        self.runs += 1

    def has_outdated_image(self, name: str) -> bool:
        self._require_container("compare", name)
        return name in self.outdated

    def start_container(self, name: str) -> None:
        self._require_container("start", name)
        was_running = self.has_running(name)
        self.containers[name] = replace(self.containers[name], status="running")
        if not was_running:
            self.start_process(name)

    def restart_container(self, name: str) -> None:
        self._require_container("restart", name)
        self.containers[name] = replace(self.containers[name], status="running")
        self.start_process(name)

    def disable_restart_policy(self, name: str) -> None:
        self._require_container("change", name)
        self.not_restarted.add(name)

    def end(self, name: str) -> None:
        """End a container's process from inside; the Engine restarts it unless told otherwise."""
        if name in self.not_restarted:
            self.containers[name] = replace(self.containers[name], status="exited")
        else:
            self.start_process(name)

    def remove_container(self, name: str) -> None:
        self._require_running()
        self.not_restarted.discard(name)
        self.containers.pop(name, None)
        self.definitions.pop(name, None)
        self.machine.files.remove_tree(_file_of(name).parent)

    def forget_missing_containers(self) -> None:
        """Keep only the containers whose files are on the disk, as a start of the Engine does."""
        names = [name for name in self.containers if self.machine.files.exists(_file_of(name))]
        self.containers = {name: self.containers[name] for name in names}
        self.definitions = {name: self.definitions[name] for name in names}

    def execute(self, container: str, *command: str) -> None:
        self._require_running()
        if self.machine.is_slow:
            operation = f"run {' '.join(command[:2])} in container {container} of"
            raise NoAnswer(operation, "the System Engine", 10) from TimeoutError()
        if self.machine.config_error and "validate" in command:
            raise HostError(
                "run consul validate in", "the System Engine", self.machine.config_error
            )

    # What the programs in the containers do.

    def start_process(self, name: str) -> None:
        """Do what the program in a container does first. It keeps nothing from an earlier run."""
        self.lives[name] += 1
        if name == "consul":
            self.machine.start_consul()
        elif name == classic_swarm.MANAGER_CONTAINER:
            files = self.machine.files.texts
            self.manager_session = ""
            self.manager_tls = (files[paths.ENGINE_CERTIFICATE], files[paths.ENGINE_AUTHORITIES])

    def run_classic_swarm(self) -> None:
        """Do what classic Swarm's containers do all the time, for those that run.

        `swarm join` registers this node's Engine in Consul. `swarm manage` tries to become the
        primary manager. Each holds its key by a session.
        """
        address = self.machine.address
        engine = f"{address}:2376"
        session = self._lock(
            classic_swarm.JOIN_CONTAINER, f"{classic_swarm.NODES_PREFIX}{engine}", engine
        )
        if session:
            self.machine.world.deleting_sessions.add(session)
        manager = f"{address}:{port_numbers.CLASSIC_MANAGER_PORT}"
        session = self._lock(classic_swarm.MANAGER_CONTAINER, classic_swarm.LEADER_KEY, manager)
        if session:
            self.manager_session = session

    def _lock(self, container_name: str, key: str, value: str) -> str:
        """Have a container lock a key in Consul, if it can; return the new session, or ""."""
        world = self.machine.world
        consul = self.machine.consul
        container = self.definitions.get(container_name)
        is_running = self.has_running(container_name) and self.machine.consul_is_up
        if container is None or container.token is None or not is_running:
            return ""
        entry = world.kv.get(key)
        if entry is not None and entry.session:
            return ""
        if not consul.may_write(container.token, f"key:{key}"):
            return ""
        if not consul.may_write(container.token, f"session:{self.machine.name}"):
            return ""
        session = world.open_session(self.machine.name)
        world.kv[key] = Entry(value, next(world.index), session)
        return session
