"""The protocols of Docker: the user's Engine, the System Engine, dockerd itself, classic Swarm.

A node may have two Engines (docs/classic.md). `adapters/engine.py` implements both protocols with
one class, so that what it learns of the Engine API serves both; the program sees of each Engine
only what it needs there. The rules that hold for all protocols are in `protocols.py`.

Methods marked "managers only" raise HostError on a worker, and on a manager whose Swarm has no
leader.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from threading import Event
from typing import Protocol

from nodeagent.errors import Secret
from nodeagent.machine.model import (
    Callback,
    Container,
    ContainerState,
    EngineInfo,
    JsonObject,
    LogSettings,
    ManagerInfo,
    SwarmNode,
    Word,
)
from nodeagent.machine.published_containers import RunningContainer
from nodeagent.machine.swarm_services import SwarmService, SwarmTask


class EngineProgram(Protocol):
    """dockerd, the program behind docker.service, whether it runs or not."""

    def version(self) -> str:
        """Return its version as it prints it, such as `20.10.24+dfsg1`; "" without a dockerd."""

    def has_consul(self) -> bool:
        """Whether this build can keep its networks in Consul, as a classic Swarm needs it.

        Debian leaves that out of its later builds of 20.10.
        """

    def refusal(self, options: Path, command: tuple[Word, ...]) -> str:
        """Return why dockerd would not start with `options` as its daemon.json; "" if it would.

        `command` is the unit's ExecStart: an option that stands both there and in the file is
        refused, too. Nothing is started or changed.
        """

    def networks(self, data_root: str) -> tuple[str, ...]:
        """Return the names of the networks in the Engine's own store, also while it is stopped."""


class SwarmEngine(Protocol):
    """The user's Engine, which is a member of the Swarm."""

    def info(self) -> EngineInfo | None:
        """Describe the running Engine; None when nothing answers on its socket.

        A manager of a Swarm without a leader takes 20 s to answer.
        """

    def log_settings(self) -> Mapping[str, LogSettings]:
        """Return how each container's log is kept, by the container's name."""

    def stranded(self) -> Mapping[str, str]:
        """Return the containers that should have started with the Engine and could not.

        Each has the Engine's own error for a value.
        """

    def has_tasks(self) -> bool:
        """Whether a container of any service of the Swarm runs here."""

    def swarm_tokens(self) -> tuple[str, str]:
        """Return the join tokens for workers and for managers; managers only."""

    def swarm_unlock_key(self) -> Secret:
        """Return what a manager needs after a restart; empty without autolock. Managers only."""

    def swarm_unlock(self, key: Secret) -> None:
        """Give a locked manager that key."""

    def swarm_rotate_tokens(self) -> None:
        """Replace both join tokens, which makes the old ones useless; managers only."""

    def swarm_is_bare(self) -> bool:
        """Whether this manager is alone in its Swarm, without services, secrets and configs.

        Such a Swarm can be left without a loss. Managers only.
        """

    def swarm_published(self) -> tuple[RunningContainer, ...]:
        """Return the services that the Swarm publishes on every node; managers only."""

    def swarm_ingress(self) -> Mapping[str, str]:
        """Return the driver's options of the Swarm's ingress network; none if it has none."""

    def swarm_replace_ingress(self, options: Mapping[str, str]) -> None:
        """Remove the ingress network, if there is one, and create it with these options."""

    def swarm_nodes(self) -> tuple[SwarmNode, ...]:
        """Return every node that the Swarm lists, down or not; managers only."""

    def swarm_tasks(self, node_id: str) -> int:
        """Return how many of a node's tasks have not ended yet; managers only."""

    def swarm_lacking(self) -> int:
        """Return how many tasks the Swarm's services lack, all together; managers only."""

    def swarm_services(self) -> tuple[SwarmService, ...]:
        """Return all services; managers only."""

    def swarm_service_tasks(self) -> tuple[SwarmTask, ...]:
        """Return the tasks of all services, with the last ones that have ended; managers only."""

    def swarm_attached_nodes(self) -> frozenset[str]:
        """Return the ids of nodes with standalone containers on overlay networks; managers only."""

    def swarm_tasks_of_lacking(self) -> dict[str, tuple[SwarmTask, ...]]:
        """Return the same of each service that lacks some, by its name; managers only."""

    def swarm_update(self, service: SwarmService, spec: JsonObject | None) -> str:
        """Give a service another spec, or with None roll it back; managers only.

        Nothing happens if it has changed meanwhile. Returns why the Swarm refuses, or "".
        """

    def swarm_set(self, node: SwarmNode, availability: str, labels: Mapping[str, str]) -> None:
        """Give a node this availability and these labels alone; managers only.

        Nothing happens if it has other ones by now than `node` says.
        """

    def swarm_change(
        self,
        node_id: str,
        *,
        role: str = "",
        availability: str = "",
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Change a node of the Swarm; managers only.

        `role` is manager or worker, `availability` active, pause or drain; "" changes nothing.
        `labels` are added, and a label that the node has already keeps its value.
        """

    def swarm_remove(self, node_id: str) -> None:
        """Take a node off the Swarm's list, unless it is a manager; managers only.

        A node that is not on the list is no error.
        """

    def swarm_force_new(self, address: str) -> None:
        """Make this manager the only one of its Swarm, after the others were lost for good.

        Services, networks, secrets and the join tokens stay. Raises HostError if this Engine is no
        manager: Docker would make an empty Swarm.
        """

    def swarm_init(self, address: str, labels: Mapping[str, str], pool: str = "") -> None:
        """Make a Swarm with this Engine, at this address, as its first manager.

        `labels` are the Swarm's own. `pool` is the network from which its overlay networks of 256
        addresses each are taken; "" leaves that to the Engine.
        """

    def swarm_join(self, address: str, manager: str, token: str) -> None:
        """Join the Swarm of `manager` (`ip:port`) in the role for which the token is.

        Returns when this Engine is a member. Raises HostError when it is in a Swarm already, or
        when the join failed; that is then undone, as the Engine would go on trying on its own.
        """

    def swarm_leave(self) -> None:
        """Leave the Swarm, also as its last manager or without a leader."""


class ContainerEngine(Protocol):
    """The System Engine, which runs the cluster's own containers, Consul's above all."""

    def info(self) -> EngineInfo | None:
        """Describe the running Engine; None when nothing answers on its socket."""

    def has_image(self, image: str) -> bool: ...
    def load_image(self, archive: Path, alive: Callback) -> tuple[str, ...]:
        """Load the images of a `docker save` file and return their names.

        Calls `alive` again and again while it makes progress, as it can take minutes.
        """

    def save_image(self, image: str, archive: Path) -> None:
        """Write an image to a file that `load_image` takes."""

    def pull_image(self, image: str, alive: Callback) -> None:
        """Pull an image from its registry; calls `alive` as `load_image` does."""

    def remove_images(self) -> None:
        """Remove all images that no container uses.

        An Engine that keeps images in containerd has them outside its data directory, so they
        would outlive that.
        """

    def container(self, name: str) -> ContainerState | None: ...
    def run_container(self, container: Container) -> None:
        """Replace any container of that name by a new one, and start it."""

    def is_outdated(self, name: str) -> bool:
        """Whether the name of a container's image means another image by now."""

    def start_container(self, name: str) -> None: ...
    def restart_container(self, name: str) -> None: ...
    def let_end(self, name: str) -> None:
        """Turn off a container's restart policy, so that it stays down once its process ends."""

    def remove_container(self, name: str) -> None:
        """Stop and remove a container; one that is not there is no error."""

    def execute(self, container: str, *command: str) -> None:
        """Run a command in a running container.

        Raises HostError, with what the command printed, if it fails.
        """

    def watch(self, wake: Callback, stop: Event) -> None:
        """Block until `stop`, and call `wake` whenever a container has ended."""


class ClassicManager(Protocol):
    """The managers of a classic Swarm, each a container on a node."""

    def info(self, address: str) -> ManagerInfo | None:
        """Ask the manager on the node with this IP address; None when nothing listens there."""

    def introduce(self, some: str, other: str) -> None:
        """Have the Engines on the nodes with these addresses know all that either of them knows."""
