"""The protocols of Docker: the user's Engine, the System Engine, dockerd itself, classic Swarm.

A node may have two Engines (docs/classic-swarm.md). `engine.py` implements the protocols of both
with one class, so that they share all handling of the Engine API; each protocol contains only what
the program needs from that Engine. The rules for all protocols are in `machine/protocols.py`.

Methods marked "managers only" raise HostError on a worker, and on a manager whose Swarm has no
leader.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from threading import Event
from typing import Any, Protocol

from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.containers import RunningContainer
from nodeagent.machine.model import (
    Callback,
    CommandWord,
    Container,
    ContainerState,
    EngineInfo,
    JsonObject,
    LogSettings,
    ManagerInfo,
    Pin,
    SwarmFiles,
    SwarmObjects,
    SwarmSnapshot,
)
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.machine.volumes.listings import ListedContainer

# -- Engines


class EngineProgram(Protocol):
    """The dockerd binary that docker.service runs, whether or not it is running."""

    def version(self) -> str:
        """Return its version as it prints it, such as `20.10.24+dfsg1`; "" without a dockerd."""

    def has_consul(self) -> bool:
        """Whether this build supports Consul as its cluster store, which a classic Swarm needs.

        Debian leaves that out of its later builds of 20.10.
        """

    def validation_error(self, options: Path, command: tuple[CommandWord, ...]) -> str:
        """Return why dockerd would not start with `options` as its daemon.json; "" if it would.

        `command` is the unit's ExecStart: dockerd also rejects an option that is set both there and
        in the file. Nothing is started or changed.
        """

    def networks(self, data_root: str) -> tuple[str, ...]:
        """Return the names in the Engine's network database, even while the Engine is stopped."""

    def swarm_files(self, directory: Path) -> SwarmFiles:
        """Describe `<data-root>/swarm` of an Engine that is in a native Swarm."""

    def swarm_snapshot(
        self, directory: Path, unlock_key: Callable[[], Secret] | None = None
    ) -> SwarmSnapshot | None:
        """Check a manager's newest snapshot; None if it has none. Autolock needs `unlock_key`."""

    def swarm_objects(self, directory: Path) -> SwarmObjects:
        """List the Swarm from a manager's log, which needs no leader; it fails with autolock."""

    def rewrite_swarm_log(self, directory: Path, endpoint: str, pins: Sequence[Pin] = ()) -> None:
        """Make a stopped manager the only one of its Swarm, at `ip:port`; it keeps its id."""

    def renew_swarm_certificate(self, directory: Path) -> None:
        """Sign a stopped manager's certificate again, with the CA's key in its own log."""


class SwarmEngine(Protocol):
    """The user's Engine, which is a member of the Swarm."""

    def info(self) -> EngineInfo | None:
        """Describe the running Engine; None when nothing answers on its socket.

        A manager of a Swarm without a leader takes 20 s to answer.
        """

    def log_settings(self) -> Mapping[str, LogSettings]:
        """Return each container's log driver and its options, by the container's name."""

    def container_start_errors(self) -> Mapping[str, str]:
        """Return the containers that should have started with the Engine and failed to.

        The value for each is the Engine's error message.
        """

    def volumes(self) -> tuple[JsonObject, ...]:
        """Return the entries of `GET /volumes`. Their options may contain passwords."""

    def listed_containers(self) -> list[ListedContainer]:
        """Return all containers, the oldest first."""

    def start_container(self, name: str) -> None: ...

    def has_tasks(self) -> bool:
        """Whether a container of any service of the Swarm runs here."""

    def swarm_tokens(self) -> tuple[str, str]:
        """Return the join tokens for workers and for managers; managers only."""

    def swarm_unlock_key(self) -> Secret:
        """Return the key that unlocks a manager; empty without autolock. Managers only."""

    def swarm_unlock(self, key: Secret) -> None:
        """Unlock a locked manager."""

    def swarm_set_certificate_life(self, life_s: int, labels: Mapping[str, str]) -> None:
        """Set the validity of new certificates, and add labels to the Swarm; managers only."""

    def swarm_set_heartbeat(self, period_ns: int, labels: Mapping[str, str | None]) -> None:
        """Set the dispatcher's heartbeat period, and labels of the Swarm; None removes one."""

    def swarm_rotate_tokens(self) -> None:
        """Replace both join tokens, which invalidates the old ones; managers only."""

    def swarm_is_empty(self) -> bool:
        """Whether the Swarm has only this node, and no services, secrets or configs.

        Nothing is lost by leaving such a Swarm. Managers only.
        """

    def swarm_ingress_services(self) -> tuple[RunningContainer, ...]:
        """Return the services that publish ports through the routing mesh; managers only."""

    def swarm_ingress_options(self) -> Mapping[str, str]:
        """Return the driver options of the ingress network; empty if there is no such network."""

    def swarm_replace_ingress(self, options: Mapping[str, str]) -> None:
        """Remove the ingress network, if there is one, and create it with these options."""

    def swarm_nodes(self) -> tuple[SwarmNode, ...]:
        """Return every node that the Swarm lists, down or not; managers only."""

    def swarm_active_task_count(self, node_id: str) -> int:
        """Return how many of a node's tasks have not ended yet; managers only."""

    def swarm_missing_task_count(self) -> int:
        """Return the number of missing tasks, summed over all services; managers only."""

    def swarm_services(self) -> tuple[SwarmService, ...]:
        """Return all services; managers only."""

    def swarm_service_tasks(self) -> tuple[SwarmTask, ...]:
        """Return the tasks of all services, including recently ended ones; managers only."""

    def swarm_attached_nodes(self) -> frozenset[str]:
        """Return the ids of nodes with standalone containers on overlay networks; managers only."""

    def query(self, path: str) -> Any:
        """Return the Engine API's JSON response to `GET PATH`; None if it is not found."""

    def swarm_update_service(self, service: SwarmService, spec: JsonObject | None) -> str:
        """Update a service to `spec`, or roll it back if that is None; managers only.

        Nothing happens if the service has changed since it was read. Returns the error if the Swarm
        rejects the update, else "".
        """

    def swarm_create_service(self, spec: JsonObject) -> str:
        """Create a service; return the error if the Swarm rejects it, else "". Managers only."""

    def swarm_remove_service(self, service: SwarmService) -> bool:
        """Remove a service; return False if it is gone or has a different spec. Managers only."""

    def swarm_task_log(self, task: SwarmTask, lines: int) -> str:
        """Return the last lines of a task's log, each with its time; managers only.

        Raises HostError after a few seconds if the task's node does not answer.
        """

    def swarm_set_node(self, node: SwarmNode, availability: str, labels: Mapping[str, str]) -> None:
        """Set a node's availability and replace all its labels; managers only.

        Nothing happens if its availability or labels have changed since `node` was read.
        """

    def swarm_update_node(
        self,
        node_id: str,
        *,
        role: str = "",
        availability: str = "",
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Change a node's role or availability, or add labels to it; managers only.

        `role` is manager or worker, `availability` is active, pause or drain; "" changes nothing. A
        label that the node already has keeps its value.
        """

    def swarm_demote_self(self, node_id: str) -> None:
        """Demote this node, whose id is `node_id`, and wait up to 20 s for its manager to stop.

        No thread of this process calls a daemon meanwhile. A request that is under way when the
        manager leaves Raft gets no response, and delays the manager's shutdown by 8 s. The node
        sends no heartbeats during that time: see `agent/converge/dispatcher_heartbeat.py`.
        """

    def swarm_remove_node(self, node_id: str) -> None:
        """Remove a node from the Swarm's node list, unless it is a manager; managers only.

        A node that is not listed is not an error.
        """

    def swarm_force_new_cluster(self, address: str) -> None:
        """Make this manager the only one of its Swarm, after the others were permanently lost.

        Services, networks, secrets and the join tokens are kept. Raises HostError if this Engine is
        not a manager, because Docker would then create an empty Swarm.
        """

    def swarm_init(self, address: str, labels: Mapping[str, str], pool: str = "") -> None:
        """Create a Swarm whose first manager is this Engine, at this address.

        `labels` are set on the Swarm itself. `pool` is the address pool from which each overlay
        network gets 256 addresses; "" is the Engine's default.
        """

    def swarm_join(self, address: str, manager: str, token: str) -> None:
        """Join the Swarm of `manager` (`ip:port`) in the role that the token grants.

        Returns when this Engine is a member. Raises HostError when it is already in a Swarm, or
        when the join failed. A failed join is undone, because the Engine would keep retrying it.
        """

    def swarm_leave(self) -> None:
        """Leave the Swarm, even as its last manager or without a leader."""


class ContainerEngine(Protocol):
    """The System Engine, which runs the cluster's own containers, such as Consul."""

    def info(self) -> EngineInfo | None:
        """Describe the running Engine; None when nothing answers on its socket."""

    def has_image(self, image: str) -> bool: ...
    def load_image(self, archive: Path, alive: Callback) -> tuple[str, ...]:
        """Load the images of a `docker save` file and return their names.

        This can take minutes, so it calls `alive` repeatedly while it makes progress.
        """

    def save_image(self, image: str, archive: Path) -> None:
        """Write an image to a file that `load_image` can load."""

    def pull_image(self, image: str, alive: Callback) -> None:
        """Pull an image from its registry; calls `alive` as `load_image` does."""

    def remove_images(self) -> None:
        """Remove all images that no container uses.

        An Engine with containerd's image store keeps them outside its data directory, so removing
        that directory would leave them behind.
        """

    def container(self, name: str) -> ContainerState | None: ...
    def run_container(self, container: Container) -> None:
        """Replace any container of that name by a new one, and start it."""

    def has_outdated_image(self, name: str) -> bool:
        """Whether the name of a container's image now refers to a different image."""

    def start_container(self, name: str) -> None: ...
    def restart_container(self, name: str) -> None: ...
    def disable_restart_policy(self, name: str) -> None:
        """Turn off a container's restart policy, so that it stays stopped once it exits."""

    def remove_container(self, name: str) -> None:
        """Stop and remove a container, if it exists."""

    def execute(self, container: str, *command: str) -> None:
        """Run a command in a running container.

        Raises HostError with the command's output if it fails.
        """

    def watch(self, wake: Callback, stop: Event) -> None:
        """Block until `stop`, and call `wake` whenever a container has exited."""


class ClassicManager(Protocol):
    """The managers of a classic Swarm, each a container on a node."""

    def info(self, address: str) -> ManagerInfo | None:
        """Describe the manager at this IP address; None when nothing listens there."""

    def merge_gossip(self, address: str, other_address: str) -> None:
        """Make the Engines at these two addresses exchange their lists of gossip members."""


# -- Images


@frozen_dataclass(kw_only=True)
class StoredImage:
    """One image, in the Engine's own image store or in containerd's."""

    id: str  # sha256:…
    tags: tuple[str, ...] = ()  # REPOSITORY:TAG
    digests: tuple[str, ...] = ()  # REPOSITORY@sha256:…, in containerd's store also with a tag
    size_bytes: int = 0  # including the layers that it shares with others
    built_at: int = 0  # in s since 1970
    is_pulled: bool = False  # according to the Engine, it came from a registry, not a local build
    is_in_use: bool = False  # by a container, running or not, or as another image's parent
    task_names: tuple[str, ...] = ()  # the references by which Swarm tasks' containers use it

    @property
    def name(self) -> str:
        """Its name for messages; a digest is shortened to the 12 digits that Docker shows."""
        name = (*self.tags, *self.digests, self.id)[0]
        before, algorithm, digits = name.partition("sha256:")
        return f"{before}{algorithm}{digits[:12]}"


@frozen_dataclass(kw_only=True)
class ImageStore:
    """The images, their directory, and the free disk space there."""

    directory: Path
    size_bytes: int
    free_bytes: int  # without root's reserved blocks, as df(1) and `diagnose` count it
    images: tuple[StoredImage, ...]


class EngineImages(Protocol):
    """The images of the user's Engine, which has to be running."""

    def store(self, containerd_root: Path, known_ids: Collection[str], /) -> ImageStore:
        """Describe the images; queries the Engine only after images or containers have changed.

        `containerd_root` is the data directory of the machine's containerd, if the Engine uses it.
        `is_pulled` costs one request per image, so it may be left False for the images in
        `known_ids`.
        """

    def remove(self, image: StoredImage) -> None:
        """Remove an image, never by force, unless its tags have changed since it was listed.

        An image that the Engine refuses to remove counts as in use for a while, so that others are
        removed instead.
        """
