"""Sends images and directories to the cluster's servers, before anything refers to them.

The layers that the cluster lacks go to one server, and the others copy them from there. Each server
keeps them under this command's lease, so a kill at any point only leaves blobs that expire.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property
from typing import TypeVar

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.progress import Progress
from nodeagent.core.quantities import format_size
from nodeagent.laptop.deploy.build import upload_on_node
from nodeagent.laptop.deploy.build.local_image import LocalImage, LocalLayer
from nodeagent.laptop.deploy.build.upload_on_node import LENGTH_BYTES, Inventory
from nodeagent.laptop.deploy.refusal import FREE_SPACE
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import NoMachineAnswers, RemoteCluster
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S
from nodeagent.machine.image_store import manifests, references
from nodeagent.machine.protocols import RemotePipe
from nodeagent.machine.ssh.remote_node import CallFailed, RemoteNode
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins

T = TypeVar("T")
STALL_TIMEOUT_S = 120.0  # for the next megabyte of a layer to arrive
COPY_TIMEOUT_S = 1800.0  # for a server to copy all from another


@dataclass
class Upload:
    """One command's use of the store. Its methods raise HostError and RefusedError."""

    cluster: RemoteCluster
    swarm: SwarmListing
    lease: str = field(default_factory=lambda: secrets.token_hex(8))
    _leased: set[Target] = field(default_factory=set)

    @cached_property
    def obstacle(self) -> RefusedError | None:
        """Why this cluster cannot keep images at all."""
        if self.cluster.directory.has_security_off():
            return RefusedError(
                "a cluster with `security: off` cannot keep the images and directories of a "
                "project, because its nodes have no certificates to identify each other: push "
                "an image with these files to a registry, and name it in the service's `image`"
            )
        # Only a cluster's first upload asks the nodes, since that needs a login to each.
        if any(references.stored_digests(each.spec) for each in self.swarm.services):
            return None
        answers = self.cluster.on_each(
            lambda it: self._node(it).call(upload_on_node.can_pull), self._ready_machines()
        )
        old = [machine.name for machine, answer in answers.items() if answer is False]
        if not old:
            return None
        return RefusedError(
            f"nodeagent on {', '.join(old)} is too old to keep the images and directories of a "
            "project. Upgrade it, and deploy again:",
            shell_command("nodeagent", "push", self.cluster.directory.path, "--upgrade"),
        )

    def send(self, images: Mapping[str, LocalImage]) -> dict[str, str]:
        """Return each image's digest, by the same key, when all servers that answer have it."""
        if not images:
            return {}
        if self.obstacle:
            raise self.obstacle
        configs = [image.configs for image in images.values()]
        found = self._on_servers(lambda it: it.call(upload_on_node.reserve, self.lease, configs))
        source = min(found, key=lambda server: len(found[server].missing))
        if found[source].missing:
            self._send_layers(images.values(), source, found)
            found[source] = self._node(source).call(upload_on_node.reserve, self.lease, configs)
        digests = found[source].digests
        if len(digests) != len(images) or not all(map(references.DIGEST.fullmatch, digests)):
            raise HostError("store the images on", source.name, "a layer is still missing")
        self._copy(digests, [source], [each for each in found if found[each].digests != digests])
        return dict(zip(images, digests, strict=True))

    def keep(self, digests: Collection[str]) -> set[str]:
        """Keep images that were sent earlier, on all servers; return those that none has."""
        if not digests:
            return set()
        asked = sorted(digests)
        found = self._on_servers(lambda it: it.call(upload_on_node.keep_images, self.lease, asked))
        present = {digest for digest in asked if any(digest in each for each in found.values())}
        lacking = [server for server in found if not present <= set(found[server])]
        self._copy(sorted(present), [each for each in found if found[each]], lacking)
        return set(asked) - present

    def prepare_nodes(self, services: Sequence[SwarmService]) -> None:
        """Pull new images where their services run, and unpack directories where they may run.

        A node that cannot be reached fetches them when it needs them.
        """
        needs: dict[Target, set[tuple[str, str]]] = {}
        for service in services:
            for node, need in _new_needs(service, self.swarm):
                if node.state == "ready" and (machine := self.cluster.machine_of(node)):
                    needs.setdefault(machine, set()).add(need)
        servers = self._addresses([it for it in self.cluster.servers if it in self._leased])

        def prepare(machine: Target) -> None:
            images = sorted(name for kind, name in needs[machine] if kind == "image")
            directories = sorted(name for kind, name in needs[machine] if kind == "directory")
            node = self._node(machine, COPY_TIMEOUT_S)
            node.call(upload_on_node.prepare, images, directories, servers)

        for error in self.cluster.on_each(prepare, list(needs)).values():
            if isinstance(error, CallFailed):
                raise error

    def finish(self) -> None:
        """End the lease, once services or a stored release refer to the images. Raises nothing."""
        leased, self._leased = list(self._leased), set()
        self.cluster.on_each(
            lambda it: self._node(it).call(upload_on_node.end_lease, self.lease), leased
        )

    def _send_layers(
        self, images: Collection[LocalImage], source: Target, found: Mapping[Target, Inventory]
    ) -> None:
        missing, room = set(found[source].missing), {it: found[it].room for it in found}
        for image in images:
            own = {layer for config in image.configs for layer in manifests.layers_of(config)}
            if not own & missing:
                continue
            with image.open_layers(own & missing) as layers:
                size = sum(layer.size for layer in layers)
                room = {server: left - size for server, left in room.items()}
                if full := [server for server in room if room[server] < 0]:
                    raise RefusedError(
                        f"the disk of {full[0].name} has no room for {format_size(size)} of new "
                        f"layers, so nothing was changed. {FREE_SPACE}"
                    )
                self._stream(layers, source)
            missing -= own

    def _stream(self, layers: Sequence[LocalLayer], server: Target) -> None:
        """Another thread writes, because a write to a dead connection would never return."""
        node = self._node(server)
        count = f"{len(layers)} layer{'s' * (len(layers) > 1)}"
        size = format_size(sum(layer.size for layer in layers))
        self.cluster.say(Progress.of(server.name, f"receiving {count}, {size}"))
        pipe = node.pipe(upload_on_node.receive, [layer.digest for layer in layers])
        written, has_ended = Future[None](), threading.Event()
        arguments = (layers, pipe, has_ended, written)
        threading.Thread(target=_write_layers, args=arguments, daemon=True).start()
        try:
            while pipe.read(STALL_TIMEOUT_S):
                pass
            if written.done():
                written.result()
            node.check(pipe.wait())
        finally:
            has_ended.set()
            pipe.close()
        self.cluster.say(Progress.of(server.name, f"received {count}, {size}"))

    def _copy(
        self, digests: Sequence[str], sources: Sequence[Target], servers: Sequence[Target]
    ) -> None:
        """A release whose images only one server has would be lost with that server."""
        addresses = self._addresses(sources)

        def copy(server: Target) -> None:
            node = self._node(server, COPY_TIMEOUT_S)
            node.call(upload_on_node.copy_images, self.lease, digests, addresses)

        for error in self.cluster.on_each(copy, servers).values():
            if isinstance(error, HostError):
                raise error

    def _on_servers(self, ask: Callable[[RemoteNode], T]) -> dict[Target, T]:
        """A server that is left out copies the images when its agent sees the release."""
        servers = [each for each in self._ready_machines() if each.role == "server"]
        answers = self.cluster.on_each(
            lambda it: ask(self._node(it)), servers or self.cluster.servers
        )
        errors = {it: answer for it, answer in answers.items() if isinstance(answer, HostError)}
        found = {it: answer for it, answer in answers.items() if not isinstance(answer, HostError)}
        if not found:
            raise NoMachineAnswers(errors)
        for server, error in errors.items():
            self.cluster.say(one_line(f"{server.name} gets the images later: {error.cause}"))
        self._leased.update(found)
        return found

    def _addresses(self, servers: Sequence[Target]) -> list[str]:
        ready = [node for node in self.swarm.nodes if node.state == "ready" and node.address]
        nodes = {self.cluster.machine_of(node): node for node in ready}
        return [nodes[each].address if each in nodes else each.address for each in servers]

    def _ready_machines(self) -> list[Target]:
        ready = {self.cluster.machine_of(it) for it in self.swarm.nodes if it.state == "ready"}
        return [machine for machine in self.cluster.machines if machine in ready]

    def _node(self, machine: Target, timeout_s: float = COMMAND_TIMEOUT_S) -> RemoteNode:
        return self.cluster.shell.node(machine, timeout_s=timeout_s, operation="store images on")


def _new_needs(
    service: SwarmService, swarm: SwarmListing
) -> Iterator[tuple[SwarmNode, tuple[str, str]]]:
    """Yield nodes, each with an image or a directory that a change of this service needs there."""
    present, image = swarm.by_name.get(service.name), service.template.image
    if present and present.template.image != image and references.image_digest(image):
        yield from ((node, ("image", image)) for node in swarm.nodes_of(present))
    # A service without a running task may be waiting for a directory that the cluster had lost.
    is_running = present is not None and bool(swarm.running_tasks(present))
    known = references.directory_digests(present.spec) if present and is_running else set()
    for digest in references.directory_digests(service.spec) - known:
        for node in swarm.nodes:
            if node.is_available and not pins.unmet_constraints(service, node):
                yield node, ("directory", digest)


def _write_layers(
    layers: Sequence[LocalLayer],
    pipe: RemotePipe,
    has_ended: threading.Event,
    written: Future[None],
) -> None:
    try:
        for layer in layers:
            for chunk in filter(None, layer.read_gzipped()):
                if has_ended.is_set():
                    return
                pipe.write(len(chunk).to_bytes(LENGTH_BYTES, "big") + chunk)
            pipe.write(bytes(LENGTH_BYTES))
    except (OSError, HostError) as error:
        written.set_exception(HostError("read", "a layer", getattr(error, "cause", error)))
    finally:
        pipe.end_input()
