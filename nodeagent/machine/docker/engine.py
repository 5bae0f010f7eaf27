"""Calls a Docker daemon's Engine API with the Docker SDK.

One class implements `SwarmEngine` for the user's Engine and `ContainerEngine` for the System
Engine; machine/docker/protocols.py documents their methods. Every request goes through
`DockerDaemon._call`, which sets the timeout and converts errors to HostError. sdk.py sets up
the SDK.
"""

from __future__ import annotations

import contextlib
import http.client
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, NoAnswer, Secret, without_tokens
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.docker.client import EngineSocket
from nodeagent.machine.docker.containers import RunningContainer, ingress_service
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.docker.responses import (
    parse_json,
    parse_log_lines,
    parse_swarm_info,
    parse_swarm_node,
    parse_swarm_service,
    parse_swarm_task,
    stream_error,
)
from nodeagent.machine.linux.files import replacing
from nodeagent.machine.model import (
    Container,
    ContainerState,
    EngineInfo,
    JsonObject,
    LogSettings,
    effective_options,
    short_hostname,
)
from nodeagent.machine.network.api_errors import (
    REQUEST_ERRORS,
    SHAPE_ERRORS,
    ApiError,
    error_status,
)
from nodeagent.machine.polling import attempts
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import ON_NODE_STATES, SwarmService, SwarmTask
from nodeagent.machine.volumes.listings import ListedContainer

if TYPE_CHECKING:
    from nodeagent.machine.docker.sdk import EngineClient

TIMEOUT_S = 10

# A manager without a leader takes 20 s to respond, and is not hung (moby daemon/cluster/cluster.go,
# `swarmRequestTimeout`).
INFO_TIMEOUT_S = 25
JOIN_TIMEOUT_S = 30  # the Engine itself gives up on a manager after 20 s (moby daemon/cluster)
IMAGE_TIMEOUT_S = 50  # per read; an image load or pull that stalls for longer has failed
WATCH_RETRY_S = 5
DEMOTION_TIMEOUT_S = 20  # a leader first has to hand over to another manager
DEMOTION_POLL_S = 0.05
SAVE_CHUNK_BYTES = 1 << 20
LOG_LINES = 1000  # of a container's log; a crash of Consul can take 500
TASK_LOG_TIMEOUT_S = 5  # a manager waits for ever for a node that has just died
MAX_TASK_LOG_BYTES = 1 << 21
OVERLAY_PREFIX_LENGTH = 24  # of each overlay network that is allocated from the address pool

# The label that shows whether a container matches the definition that this program would use.
DEFINITION_LABEL = "nodeagent.definition"

# Held by `swarm_demote_self`. Each thread has its own `DockerDaemon`, so all of them share it.
_DEMOTION_LOCK = threading.RLock()


class DockerDaemon:
    """One Docker daemon.

    `name` is its name in error messages. `root` is the path of the daemon's `/`, as this process
    sees it.
    """

    def __init__(self, *, socket: Path, name: str, root: Path = Path("/")) -> None:
        self._name = name
        self._root = root
        self._socket = EngineSocket(socket)
        self._log_settings_by_id: dict[str, LogSettings] = {}  # fixed at each container's creation

    @contextlib.contextmanager
    def _call(
        self, operation: str, timeout_s: float | None = None, *, newest_api: bool = False
    ) -> Iterator[EngineClient]:
        """Yield an SDK client, by default with TIMEOUT_S; raises as `_host_errors` does.

        `newest_api` is for objects that must have all their fields; see `EngineSocket.client`.
        """
        timeout_s = timeout_s or TIMEOUT_S
        with _DEMOTION_LOCK:
            pass  # wait for the end of another thread's `swarm_demote_self`
        with self._host_errors(operation, timeout_s):
            if newest_api:
                self._socket.ping(timeout_s)  # the daemon may have been upgraded
            with self._socket.client(timeout_s, newest_api=newest_api) as client:
                yield client

    @contextlib.contextmanager
    def _host_errors(self, operation: str, timeout_s: float) -> Iterator[None]:
        """Raise NoAnswer for a timeout, and HostError for other failures or an unexpected response.

        `operation` completes the error's message, "could not … NAME".
        """
        try:
            yield
        except TimeoutError as error:
            raise NoAnswer(operation, self._name, timeout_s) from error
        except REQUEST_ERRORS as error:
            raise HostError(operation, self._name, error) from error
        except SHAPE_ERRORS as error:
            raise HostError(operation, self._name, f"unclear answer: {error!r}") from error

    def info(self) -> EngineInfo | None:
        """Ping first, so that a hung daemon is detected after TIMEOUT_S, not INFO_TIMEOUT_S."""
        try:
            with self._host_errors("ask for the state of", TIMEOUT_S):
                self._socket.ping(TIMEOUT_S)
            with self._call("ask for the state of", INFO_TIMEOUT_S) as client:
                info = client.info()
        except HostError as error:
            # The socket does not exist, or nothing listens on it.
            if isinstance(error.__cause__, (FileNotFoundError, ConnectionRefusedError)):
                return None
            raise
        return EngineInfo(
            version=str(info.get("ServerVersion", "")),
            options=effective_options(info),
            swarm=parse_swarm_info(info, self._root),
            name=short_hostname(str(info.get("Name", ""))),
            data_root=str(info.get("DockerRootDir", "")),
            storage_driver=str(info.get("Driver", "")),
            container_count=int(info.get("Containers") or 0),
            image_count=int(info.get("Images") or 0),
        )

    def log_settings(self) -> Mapping[str, LogSettings]:
        """Inspect only the containers that are new since the last call."""
        with self._call("list the containers of") as client:
            containers = client.containers(all=True)
            for container in containers:
                id_ = container["Id"]
                if id_ not in self._log_settings_by_id:
                    with _ignore_not_found():
                        self._log_settings_by_id[id_] = _inspect_log_settings(client, container)
        settings_by_name = {}
        settings_by_id = {}
        for container in containers:
            id_ = container["Id"]
            settings = self._log_settings_by_id.get(id_)
            if settings is None:
                continue
            names = container["Names"] or [id_[:12]]  # a dead container may have no name
            name = names[0].lstrip("/")
            settings_by_name[name] = settings
            settings_by_id[id_] = settings
        self._log_settings_by_id = settings_by_id  # drops removed containers
        return settings_by_name

    def container_start_errors(self) -> Mapping[str, str]:
        """Find the containers that failed to start by their exit code.

        The exit code is 255 after a power failure, and 128 if the container could not be started
        (moby daemon/daemon.go, `restore`, and daemon/start.go).
        """
        filters = {"status": ["exited"], "exited": ["128", "255"]}
        errors: dict[str, str] = {}
        with self._call("list the containers of") as client:
            for listed in client.containers(all=True, filters=filters):
                with _ignore_not_found():
                    container = client.inspect_container(listed["Id"])
                    error = container["State"]["Error"]
                    policy = container["HostConfig"]["RestartPolicy"]["Name"]
                    if error and policy in ("always", "unless-stopped"):
                        name = container["Name"].lstrip("/")
                        errors[name] = error
        return errors

    def volumes(self) -> tuple[JsonObject, ...]:
        with self._call("list the volumes of") as client:
            return tuple(client.volumes()["Volumes"] or ())

    def listed_containers(self, timeout_s: float = TIMEOUT_S) -> list[ListedContainer]:
        with self._call("list the containers of", timeout_s) as client:
            listed = map(ListedContainer, client.containers(all=True))
            return sorted(listed, key=lambda container: container.created_at)

    def has_tasks(self) -> bool:
        filters = {"label": ["com.docker.swarm.task.id"]}
        with self._call("list the containers of") as client:
            return bool(client.containers(filters=filters))

    def swarm_tokens(self) -> tuple[str, str]:
        with self._call("read the join tokens of") as client:
            tokens = client.inspect_swarm()["JoinTokens"]
            return tokens["Worker"], tokens["Manager"]

    def swarm_unlock_key(self) -> Secret:
        with self._call("ask for the unlock key of") as client:
            return Secret(str(client.get_unlock_key()["UnlockKey"]))

    def swarm_unlock(self, key: Secret) -> None:
        with self._call("unlock the Swarm on", JOIN_TIMEOUT_S) as client:
            client.unlock_swarm(key.reveal())

    def swarm_set_certificate_life(self, life_s: int, labels: Mapping[str, str]) -> None:
        self._change_swarm("CAConfig", {"NodeCertExpiry": life_s * 10**9}, labels)

    def swarm_set_heartbeat(self, period_ns: int, labels: Mapping[str, str | None]) -> None:
        self._change_swarm("Dispatcher", {"HeartbeatPeriod": period_ns}, labels)

    def _change_swarm(
        self, section: str, values: JsonObject, labels: Mapping[str, str | None]
    ) -> None:
        with self._call("change the Swarm on") as client, _ignore_version_conflict():
            swarm = client.inspect_swarm()
            spec = swarm["Spec"]  # the whole spec: the Engine resets omitted fields
            spec[section].update(values)
            merged = {**(spec.get("Labels") or {}), **labels}
            spec["Labels"] = {key: value for key, value in merged.items() if value is not None}
            client.update_swarm(version=swarm["Version"]["Index"], swarm_spec=spec)

    def swarm_rotate_tokens(self) -> None:
        with self._call("create new join tokens on") as client:
            swarm = client.inspect_swarm()
            client.update_swarm(
                version=swarm["Version"]["Index"],
                swarm_spec=swarm["Spec"],  # unchanged: the Engine resets omitted fields
                rotate_worker_token=True,
                rotate_manager_token=True,
            )

    def swarm_is_empty(self) -> bool:
        with self._call("list what is in the Swarm of") as client:
            contents = [client.services(), client.secrets(), client.configs()]
            return not any(contents) and len(client.nodes()) == 1

    def swarm_ingress_options(self) -> Mapping[str, str]:
        with self._call("list the networks of") as client:
            networks = [network for network in client.networks() if network["Ingress"]]
            return (networks[0]["Options"] or {}) if networks else {}

    def swarm_replace_ingress(self, options: Mapping[str, str]) -> None:
        with self._call("recreate the ingress network on") as client:
            with _ignore_not_found():
                client.remove_network("ingress")
            # The Engine refuses this until the old network is gone.
            client.create_network("ingress", driver="overlay", options=dict(options), ingress=True)

    def swarm_nodes(self) -> tuple[SwarmNode, ...]:
        with self._call("list the nodes of the Swarm of") as client:
            return tuple(map(parse_swarm_node, client.nodes()))

    def swarm_active_task_count(self, node_id: str) -> int:
        with self._call("list the tasks of the Swarm of") as client:
            tasks = client.tasks(filters={"node": [node_id]})
            return sum(task.state in ON_NODE_STATES for task in map(parse_swarm_task, tasks))

    def swarm_missing_task_count(self) -> int:
        with self._call("list the services of the Swarm of") as client:
            return sum(_missing_tasks(client).values())

    def query(self, path: str) -> Any:
        with self._call(f"read {path.partition('?')[0]} from") as client, _ignore_not_found():
            response = client.get(f"{client.base_url}/v{client.api_version}{path}")
            return parse_json(response.content)
        return None

    def swarm_services(self) -> tuple[SwarmService, ...]:
        with self._call("list the services of the Swarm of", newest_api=True) as client:
            return tuple(map(parse_swarm_service, client.services()))

    def swarm_service_tasks(self) -> tuple[SwarmTask, ...]:
        with self._call("list the tasks of the Swarm of", newest_api=True) as client:
            return tuple(map(parse_swarm_task, client.tasks()))

    def swarm_attached_nodes(self) -> frozenset[str]:
        filters = {"runtime": ["attachment"], "desired-state": ["running"]}
        with self._call("list the network attachments of the Swarm of") as client:
            return frozenset(task["NodeID"] for task in client.tasks(filters=filters))

    def swarm_update_service(self, service: SwarmService, spec: JsonObject | None) -> str:
        """Send the spec as it is; the service keeps its registry credentials.

        The SDK's `update_service` cannot roll back, drops the fields that it does not know, and
        sends this node's registry credentials.
        """
        operation = f"update the service {service.name} on"
        rollback = "previous" if spec is None else "none"
        with self._call(operation, newest_api=True) as client, _ignore_version_conflict():
            path = f"services/{service.id}/update"
            try:
                client.post_json(
                    path, spec or service.spec, version=service.version, rollback=rollback
                )
            except ApiError as error:
                return _refusal(error)
        return ""

    def swarm_create_service(self, spec: JsonObject) -> str:
        with self._call(f"create the service {spec['Name']} on", newest_api=True) as client:
            try:
                client.post_json("services/create", spec)
            except ApiError as error:
                return _refusal(error)
        return ""

    def swarm_remove_service(self, service: SwarmService) -> bool:
        operation = f"remove the service {service.name} from"
        with self._call(operation, newest_api=True) as client, _ignore_not_found():
            if parse_swarm_service(client.inspect_service(service.id)).spec == service.spec:
                client.remove_service(service.id)
                return True
        return False

    def swarm_task_log(self, task: SwarmTask, lines: int) -> str:
        parameters = {"stdout": 1, "stderr": 1, "timestamps": 1, "tail": lines}
        with self._call("read the log of a task from", TASK_LOG_TIMEOUT_S) as client:
            url = f"{client.base_url}/v{client.api_version}/tasks/{task.id}/logs"
            response = client.get(url, params=parameters, stream=True)
            stream = b""
            chunks = response.iter_content(None)
            for _ in attempts(SystemClock(), interval_s=0, timeout_s=TASK_LOG_TIMEOUT_S):
                chunk = next(chunks, b"")
                stream += chunk
                if not chunk or len(stream) > MAX_TASK_LOG_BYTES:
                    break
        return parse_log_lines(stream)

    def swarm_set_node(self, node: SwarmNode, availability: str, labels: Mapping[str, str]) -> None:
        operation = "change a node of the Swarm of"
        with self._call(operation) as client, _ignore_not_found(), _ignore_version_conflict():
            entry = client.inspect_node(node.id)
            current = parse_swarm_node(entry)
            if (current.availability, current.labels) == (node.availability, node.labels):
                spec = entry["Spec"] | {"Availability": availability, "Labels": dict(labels)}
                client.update_node(node.id, entry["Version"]["Index"], spec)

    def swarm_update_node(
        self,
        node_id: str,
        *,
        role: str = "",
        availability: str = "",
        labels: Mapping[str, str] | None = None,
    ) -> None:
        new_labels = labels or {}
        try:
            with self._call("change a node of the Swarm of") as client:
                node = client.inspect_node(node_id)
                spec = node["Spec"]
                old_labels = spec.get("Labels") or {}
                spec["Labels"] = {**new_labels, **old_labels}
                if role:
                    spec["Role"] = role
                if availability:
                    spec["Availability"] = availability
                client.update_node(node_id, node["Version"]["Index"], spec)
        except HostError as error:
            # After --force-new-cluster, the other managers keep their role but are not members of
            # Raft. They cannot be demoted, only removed.
            if "can't find manager in raft memberlist" not in error.cause:
                raise
            self.swarm_remove_node(node_id)

    def swarm_demote_self(self, node_id: str) -> None:
        """A manager removes its control socket when it stops (swarmkit manager/manager.go)."""
        control_socket = self._root / paths.SWARM_CONTROL_SOCKET.relative_to("/")
        with _DEMOTION_LOCK:
            self.swarm_update_node(node_id, role="worker")
            clock = SystemClock()
            for _ in attempts(clock, interval_s=DEMOTION_POLL_S, timeout_s=DEMOTION_TIMEOUT_S):
                if not control_socket.exists():
                    return

    def swarm_ingress_services(self) -> tuple[RunningContainer, ...]:
        with self._call("list the Swarm's services on") as client:
            services = [parse_swarm_service(entry) for entry in client.services()]
        return tuple(filter(None, map(ingress_service, services)))

    def swarm_remove_node(self, node_id: str) -> None:
        with self._call("remove a node of the Swarm of") as client, _ignore_not_found():
            client.remove_node(node_id, force=True)

    def swarm_force_new_cluster(self, address: str) -> None:
        operation = "create a new raft for the Swarm of"
        info = self.info()
        if info is None or not info.swarm.is_manager:  # the Engine would create an empty Swarm
            raise HostError(operation, self._name, "it is not a manager")
        with self._call(operation, JOIN_TIMEOUT_S) as client:
            client.init_swarm(address, listen_address(address), force_new_cluster=True)

    def swarm_init(self, address: str, labels: Mapping[str, str], pool: str = "") -> None:
        with self._call("initialise a Swarm on", JOIN_TIMEOUT_S) as client:
            client.init_swarm(
                advertise_addr=address,
                listen_addr=listen_address(address),
                swarm_spec={"Labels": dict(labels)},
                default_addr_pool=[pool] if pool else None,
                subnet_size=OVERLAY_PREFIX_LENGTH if pool else None,
            )

    def swarm_join(self, address: str, manager: str, token: str) -> None:
        before = self.info()
        if before is not None and before.swarm.state != "inactive":
            # Otherwise the cleanup below would leave a Swarm that this call never joined.
            cause = f"it is in a Swarm already ({before.swarm.state})"
            raise HostError("join a Swarm on", self._name, cause)
        try:
            with self._call(f"join the Swarm through {manager} on", JOIN_TIMEOUT_S) as client:
                client.join_swarm([manager], token, listen_address(address), advertise_addr=address)
        except HostError as error:
            # A join that has timed out in the Engine continues in the background (moby
            # daemon/cluster/swarm.go, `Join`), and would conflict with the next one.
            info = self.info()
            if info is None or info.swarm.state != "active":
                self.swarm_leave()
                raise
            if not info.swarm.cluster_id:
                raise HostError("join the Swarm on", self._name, error.cause) from error

    def swarm_leave(self) -> None:
        try:
            with self._call("leave the Swarm on", JOIN_TIMEOUT_S) as client:
                client.leave_swarm(force=True)
        except HostError:
            info = self.info()
            if info is None or info.swarm.state != "inactive":  # inactive: it was in no Swarm
                raise

    def has_image(self, image: str) -> bool:
        try:
            with self._call("look for an image in") as client:
                client.inspect_image(image)
        except HostError as error:
            if error_status(error.__cause__) == http.client.NOT_FOUND:
                return False
            raise
        return True

    def load_image(self, archive: Path, alive: Callable[[], None]) -> tuple[str, ...]:
        operation = "load an image into"
        names: list[str] = []
        with self._call(operation, IMAGE_TIMEOUT_S) as client, archive.open("rb") as file:
            for message in client.load_image(file, quiet=False):
                alive()
                self._raise_stream_error(operation, message)
                names += re.findall(r"^Loaded image: (.+)", message.get("stream", ""))
        return tuple(names)

    def save_image(self, image: str, archive: Path) -> None:
        with (
            self._call("save an image of", IMAGE_TIMEOUT_S) as client,
            replacing(archive) as (temporary, _),
            temporary.open("wb") as file,
        ):
            file.writelines(client.get_image(image, SAVE_CHUNK_BYTES))

    def pull_image(
        self, image: str, alive: Callable[[], None], login: JsonObject | None = None
    ) -> None:
        """Without a login, the SDK takes one from root's ~/.docker/config.json, or its helper."""
        operation = f"pull {image} into"
        with self._call(operation, IMAGE_TIMEOUT_S) as client:
            for message in client.pull(image, stream=True, decode=True, auth_config=login):
                alive()
                self._raise_stream_error(operation, message)

    def _raise_stream_error(self, operation: str, message: JsonObject) -> None:
        """Raise HostError if a progress message reports a failure; the status is 200 even then."""
        error_text = stream_error(message)
        if error_text:
            raise HostError(operation, self._name, error_text)

    def remove_images(self) -> None:
        with self._call("remove the images of", IMAGE_TIMEOUT_S) as client:
            for image in client.images():
                try:
                    client.remove_image(image["Id"], force=True)
                except ApiError as error:
                    if error.status not in (404, 409):  # it is gone, or another container uses it
                        raise

    def container(self, name: str) -> ContainerState | None:
        try:
            with self._call("inspect a container of") as client:
                container = client.inspect_container(name)
                status = self._container_status(container["State"])
                restarts = int(container["RestartCount"])
                lines: tuple[str, ...] = ()
                if status != "running" or restarts:
                    lines = _last_log_lines(client, name)
        except HostError as error:
            if error_status(error.__cause__) == http.client.NOT_FOUND:
                return None
            raise
        labels = container["Config"].get("Labels") or {}
        return ContainerState(
            definition=str(labels.get(DEFINITION_LABEL, "")),
            status=status,
            restarts=restarts,
            last_lines=lines,
        )

    def _container_status(self, state: JsonObject) -> str:
        """Return a container's status; `lost` if the Engine wrongly reports it as running.

        Its process ended while containerd was down, and the Engine does not check it again.
        """
        status = str(state["Status"])
        pid = state.get("Pid")
        if status == "running" and pid and not (self._root / f"proc/{pid}").exists():
            return "lost"
        return status

    def run_container(self, container: Container) -> None:
        """Run it on the host's network, with only the privileges that it needs."""
        environment = []
        if container.token:
            environment = [f"{CONSUL_TOKEN_VARIABLE}={container.token.reveal()}"]
        definition = {
            "Image": container.image,
            "Entrypoint": list(container.entrypoint),
            "Cmd": list(container.command),
            "Env": environment,
            "Labels": {DEFINITION_LABEL: container.definition},
            "User": "0",  # some images set another user, who cannot read root's files
            "HostConfig": {
                "NetworkMode": "host",
                "Binds": list(container.binds),
                "RestartPolicy": {"Name": "always"},
                "Dns": list(container.dns),
                "CapDrop": ["ALL"],
                "CapAdd": list(container.capabilities),
                "SecurityOpt": ["no-new-privileges"],
                "ReadonlyRootfs": True,
            },
        }
        with self._call(f"run container {container.name} in", JOIN_TIMEOUT_S) as client:
            with _ignore_not_found():
                client.stop(container.name, timeout=TIMEOUT_S)
                client.remove_container(container.name, force=True)
            client.create_container_from_config(definition, name=container.name)
            client.start(container.name)

    def has_outdated_image(self, name: str) -> bool:
        with self._call("compare the image of a container of") as client:
            container = client.inspect_container(name)
            image = client.inspect_image(container["Config"]["Image"])
            return bool(container["Image"] != image["Id"])

    def start_container(self, name: str) -> None:
        with self._call(f"start container {name} in") as client:
            client.start(name)

    def restart_container(self, name: str) -> None:
        with self._call(f"restart container {name} in", JOIN_TIMEOUT_S) as client:
            client.restart(name, timeout=TIMEOUT_S)

    def disable_restart_policy(self, name: str) -> None:
        policy: Any = {"Name": "no"}  # types-docker lacks this name
        with self._call(f"change container {name} in") as client:
            client.update_container(name, restart_policy=policy)

    def remove_container(self, name: str) -> None:
        with (
            self._call(f"remove container {name} from", JOIN_TIMEOUT_S) as client,
            _ignore_not_found(),
        ):
            client.remove_container(name, force=True)

    def watch(self, wake: Callable[[], None], stop: threading.Event) -> None:
        """Follow the daemon's events, and connect again after any failure."""
        filters = {"type": ["container"], "event": ["die"]}
        while not stop.is_set():
            with contextlib.suppress(*REQUEST_ERRORS):
                self._socket.ping(TIMEOUT_S)  # the daemon may have been replaced
                with self._socket.client(TIMEOUT_S) as client:
                    client.timeout = None  # there is nothing to read until a container exits
                    for _ in client.events(filters=filters, decode=True):
                        wake()
                        if stop.is_set():
                            return
            stop.wait(WATCH_RETRY_S)

    def execute(self, container: str, *command: str) -> None:
        operation = f"run {' '.join(command[:2])} in container {container} of"
        with self._call(operation) as client:
            # With a terminal, stdout and stderr come as one stream without frame headers.
            exec_id = client.exec_create(container, list(command), tty=True)["Id"]
            # The SDK's `exec_start` would wait for the output without a timeout.
            output = client.post_json(f"exec/{exec_id}/start", {"Tty": True}).content
            if client.exec_inspect(exec_id)["ExitCode"]:
                text = output.decode("utf-8", "replace")
                text = text.replace("\r", "").strip()
                raise HostError(operation, self._name, text)


@contextlib.contextmanager
def _ignore_not_found() -> Iterator[None]:
    """Ignore a 404: someone else, or this program before it was killed, has removed the object."""
    try:
        yield
    except ApiError as error:
        if error.status != http.client.NOT_FOUND:
            raise


@contextlib.contextmanager
def _ignore_version_conflict() -> Iterator[None]:
    """Ignore that someone else has updated the object first; the next round reads it again."""
    try:
        yield
    except ApiError as error:
        if "update out of sequence" not in str(error):
            raise


def _refusal(error: ApiError) -> str:
    """Return why the Swarm has rejected a request; raises the error if it is of another kind."""
    if error.status not in (*range(400, 500), http.client.NOT_IMPLEMENTED):
        raise error
    return str(error).rpartition("desc = ")[2]  # without the gRPC status code


def _missing_tasks(client: EngineClient) -> dict[str, int]:
    """Return how many tasks are missing, by the name of each service that lacks some.

    Engines since 20.10 add a status to the list. Jobs are skipped, because that status counts their
    completed tasks as missing.
    """
    missing = {}
    for service in map(parse_swarm_service, client.services(status=True)):
        runs_once = service.is_job or service.is_one_off
        if service.running_tasks < service.desired_tasks and not runs_once:
            missing[service.name] = service.desired_tasks - service.running_tasks
    return missing


def listen_address(address: str) -> str:
    """Return the `ip:port` on which a node of the Swarm listens, for `init` and `join`."""
    return f"{address}:{port_numbers.SWARM_MANAGER_PORT}"


def _inspect_log_settings(client: EngineClient, listed: JsonObject) -> LogSettings:
    """Return the log driver and options of an entry of `GET /containers/json`."""
    container = client.inspect_container(listed["Id"])
    config = container["HostConfig"]["LogConfig"]
    return LogSettings(
        driver=config["Type"],
        opts=config["Config"] or {},
        created_at=float(listed["Created"]),
    )


def _last_log_lines(client: EngineClient, container: str) -> tuple[str, ...]:
    """Return the end of a container's log, without tokens."""
    log = client.logs(container, tail=LOG_LINES)
    text = without_tokens(log.decode("utf-8", "replace"))
    lines = [line.strip() for line in text.splitlines()]
    return tuple(line for line in lines if line)
