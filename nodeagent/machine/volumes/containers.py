"""This node's volumes, and the containers that mount them."""

from __future__ import annotations

import base64
import contextlib
import http.client
from collections.abc import Iterable, Iterator
from pathlib import Path

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.engine import JOIN_TIMEOUT_S, DockerDaemon
from nodeagent.machine.network.api_errors import ApiError
from nodeagent.machine.swarm.services import Mount
from nodeagent.machine.volumes.listings import ListedContainer, Volume

MAX_OUTPUT_BYTES = 1 << 16  # a dump command that prints more is printing the dump itself
_FRAME_HEADER_BYTES = 8
# Runs $1 so that it fails if any command in a pipeline fails. Debian 12's dash has no pipefail.
_WITH_PIPEFAIL = """
for shell in sh bash; do
    $shell -o pipefail -c : 2>/dev/null && exec $shell -o pipefail -c "$1"
done
sh -c "$1" || exit
case $1 in *[!\\|]\\|[!\\|]*)
    echo "no shell here has pipefail, so it is not known that its pipe has worked"
    exit 1
esac
"""


class VolumeEngine(DockerDaemon):
    """The user's Engine. No method treats a stopped or removed container as an error."""

    def __init__(self, socket: Path = paths.ENGINE_SOCKET) -> None:
        super().__init__(socket=socket, name="the Docker Engine")

    def volumes_by_name(self) -> dict[str, Volume]:
        return {volume.name: volume for volume in map(Volume, self.volumes())}

    def create_volume(self, name: str, mount: Mount) -> Volume:
        """Create a volume as the Swarm would for a task with this mount, unless it exists."""
        with self._call(f"create the volume {name} on") as client:
            created = client.create_volume(
                name, mount.driver or "local", mount.driver_options, mount.volume_labels
            )
            return Volume(created)

    def remove_volume(self, name: str) -> None:
        """Remove a volume, unless a container has it."""
        with self._call(f"remove the volume {name} on") as client, _ignore_other_state():
            client.remove_volume(name)

    def containers(self) -> list[ListedContainer]:
        """Return all containers, the oldest first, with the true state of those with mounts.

        The Engine updates its list only after it has saved a container's state. One that ends while
        the disk is full is thus listed as running until Docker restarts (moby
        container/container.go, `CheckpointTo`).
        """
        containers = []
        for listed in self.listed_containers(JOIN_TIMEOUT_S):
            state = listed.state
            if listed.mounts and state in ("running", "paused"):
                with self._call("inspect a container of") as client, _ignore_other_state():
                    state = "exited"  # if it has just been removed
                    state = client.inspect_container(listed.id)["State"]["Status"]
            containers.append(ListedContainer({**listed.data, "State": state}))
        return containers

    def pull_if_missing(self, image: str, registry_auth: str) -> None:
        """Pull an image with a service's login, in the form of the header X-Registry-Auth."""
        login = None
        with contextlib.suppress(ValueError):
            login = json_text.parse(base64.urlsafe_b64decode(f"{registry_auth}=="))
        if not self.has_image(image):
            self.pull_image(image, lambda: None, login if isinstance(login, dict) else None)

    def pause(self, container_ids: Iterable[str]) -> None:
        for container_id in container_ids:
            with self._call("pause a container of") as client, _ignore_other_state():
                client.pause(container_id)

    def unpause(self, container_ids: Iterable[str]) -> None:
        """Unpause all containers, even if some fail, and then raise the last error."""
        failure = None
        for container_id in container_ids:
            try:
                with self._call("unpause a container of") as client, _ignore_other_state():
                    client.unpause(container_id)
            except HostError as error:
                failure = error
        if failure:
            raise failure

    def stop(self, container: ListedContainer, timeout_s: float) -> None:
        """Stop a container with its own signal, and kill it after this time."""
        operation = "stop a container of"
        with self._call(operation, timeout_s + JOIN_TIMEOUT_S) as client, _ignore_other_state():
            client.stop(container.id, timeout=round(timeout_s))

    def restart(self, container: ListedContainer) -> None:
        """Restart a container, so that it mounts its volumes again.

        A task is killed instead, because the Swarm may not replace a task that exits with code 0.
        """
        with self._call("restart a container of", JOIN_TIMEOUT_S) as client, _ignore_other_state():
            if container.service:
                client.kill(container.id)
            else:
                client.restart(container.id)

    def has_mounted(self, container: ListedContainer, directory: Path) -> bool:
        """Whether a running container has this very directory, whatever its path was."""
        process_id = 0
        with self._call("inspect a container of") as client, _ignore_other_state():
            process_id = client.inspect_container(container.id)["State"]["Pid"]
        for mount in container.mounts:
            with contextlib.suppress(OSError):
                if directory.samefile(f"/proc/{process_id}/root{mount.target}"):
                    return True
        return False

    def run_in(self, container_id: str, command: str, timeout_s: float) -> None:
        """Run a shell command in a container; raises HostError if it fails or prints its dump.

        It has no terminal, on which a client would wait for a password.
        """
        stream = b""
        with self._call("run the dump in a container of", timeout_s) as client:
            words = ["sh", "-c", _WITH_PIPEFAIL, "sh", command]
            exec_id = client.exec_create(container_id, words)["Id"]
            url = f"{client.base_url}/v{client.api_version}/exec/{exec_id}/start"
            for chunk in client.post(url, json={}, stream=True).iter_content(1024):
                stream += chunk
                if len(stream) > MAX_OUTPUT_BYTES:
                    raise HostError("run", "the dump", "it has to write into a volume, not print")
            code = client.exec_inspect(exec_id)["ExitCode"]
        output = b""
        while stream:  # the Engine sends frames, whose header ends with their length
            end = _FRAME_HEADER_BYTES + int.from_bytes(stream[4:_FRAME_HEADER_BYTES], "big")
            output, stream = output + stream[_FRAME_HEADER_BYTES:end], stream[end:]
        if code != 0:
            last_lines = output.decode("utf-8", "replace").strip().splitlines()[-1:]
            raise HostError("run", "the dump", ": ".join([f"exit code {code}", *last_lines]))


@contextlib.contextmanager
def _ignore_other_state() -> Iterator[None]:
    """Ignore errors for a container that is gone, or is in the wrong state for the request."""
    try:
        yield
    except ApiError as error:
        is_gone_or_other = error.status in (http.client.NOT_FOUND, http.client.CONFLICT)
        if not is_gone_or_other and "is not paused" not in str(error):  # that has the status 500
            raise
