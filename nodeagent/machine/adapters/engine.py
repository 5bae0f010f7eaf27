"""Docker daemons, by the Engine API over their sockets.

One class implements both protocols of `machine.engines`, for the user's Engine and for the System
Engine; what their methods promise stands there. Every call goes through `DockerDaemon._call`, which
gives it a time-out and turns the client's errors into HostError.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from nodeagent import paths
from nodeagent.errors import HostError, NoAnswer, Secret, without_tokens
from nodeagent.machine.adapters.engine_client import (
    EngineClient,
    EngineRefusedError,
    messages,
    without_frames,
)
from nodeagent.machine.adapters.engine_responses import failure, swarm_info, swarm_node
from nodeagent.machine.adapters.files import replacing
from nodeagent.machine.adapters.helper_process import OutOfProcess
from nodeagent.machine.dockerd_flags import CONSUL_TOKEN
from nodeagent.machine.model import (
    Container,
    ContainerState,
    EngineInfo,
    JsonObject,
    LogSettings,
    SwarmNode,
    options_shown,
    short_name,
)
from nodeagent.machine.published_containers import RunningContainer, read_service
from nodeagent.machine.swarm_services import SwarmService, SwarmTask

TIMEOUT_S = 10

# A manager without a leader holds it for 20 s, and is not hung (moby daemon/cluster/cluster.go,
# `swarmRequestTimeout`).
INFO_TIMEOUT_S = 25
JOIN_TIMEOUT_S = 30  # the Engine itself gives up on a manager after 20 s (moby daemon/cluster)
IMAGE_TIMEOUT_S = 50  # per read; an image load or pull that stands still for longer has failed
WATCH_RETRY_S = 5
SAVED_CHUNK_BYTES = 1 << 20
LOG_LINES = 20

# The label by which a container tells whether it is as this program would make it.
DEFINITION = "nodeagent.definition"

# States of tasks before their end: https://docs.docker.com/engine/swarm/how-swarm-mode-works/swarm-task-states/
UNFINISHED = ("assigned", "accepted", "preparing", "ready", "starting", "running")

# What a call raises when it fails. ValueError is for an answer that is no JSON, and WRONG_SHAPE for
# one that lacks what is read in it.
CLIENT_ERRORS = (EngineRefusedError, OSError, http.client.HTTPException, ValueError)
WRONG_SHAPE = (KeyError, TypeError, AttributeError)

_ACCOUNTS = OutOfProcess("nodeagent.machine.adapters.registry_auth", "Accounts")


class DockerDaemon:
    """One Docker daemon.

    `name` is what messages call it. `root` is where the daemon's own `/` is from here.
    """

    def __init__(self, *, socket: Path, name: str, root: Path = Path("/")) -> None:
        self._name = name
        self._root = root
        self._socket = socket
        self._client = EngineClient(socket, TIMEOUT_S)
        self._logs: dict[str, LogSettings] = {}  # by the container's id; they never change

    @contextlib.contextmanager
    def _call(self, operation: str, timeout_s: int = TIMEOUT_S) -> Iterator[EngineClient]:
        """Yield the client for one call that may take `timeout_s`.

        Raises NoAnswer when the daemon took the call and did not answer in time, and HostError for
        all else that goes wrong, an answer of another shape included. `operation` is the beginning
        of a sentence that the daemon's name completes.
        """
        self._client.timeout_s = timeout_s
        try:
            yield self._client
        except (*CLIENT_ERRORS, *WRONG_SHAPE) as error:
            self._client.api = ""  # the next daemon may be an older one
            if isinstance(error, TimeoutError):
                raise NoAnswer(operation, self._name, timeout_s) from error
            cause = f"unclear answer: {error!r}" if isinstance(error, WRONG_SHAPE) else error
            raise HostError(operation, self._name, cause) from error

    def info(self) -> EngineInfo | None:
        """Ping first: a daemon that hangs is then found out after TIMEOUT_S, not INFO_TIMEOUT_S."""
        try:
            with self._call("ask for the state of") as client:
                client.ping()
            with self._call("ask for the state of", INFO_TIMEOUT_S) as client:
                info = client.get("info")
        except HostError as error:
            # A socket that is not there or that nobody listens on.
            if isinstance(error.__cause__, (FileNotFoundError, ConnectionRefusedError)):
                return None
            raise
        return EngineInfo(
            version=str(info.get("ServerVersion", "")),
            options=options_shown(info),
            swarm=swarm_info(info, self._root),
            name=short_name(str(info.get("Name", ""))),
        )

    def log_settings(self) -> Mapping[str, LogSettings]:
        """Inspect only the containers that are new since the last call."""
        with self._call("list the containers of") as client:
            containers = client.get("containers/json", all=1)
            for container in containers:
                id_ = container["Id"]
                if id_ not in self._logs:
                    with _unless_gone():
                        self._logs[id_] = _log_settings(client, container)
        settings_by_name = {}
        settings_by_id = {}
        for container in containers:
            id_ = container["Id"]
            settings = self._logs.get(id_)
            if settings is None:
                continue
            names = container["Names"] or [id_[:12]]  # a dead one may have none
            name = names[0].lstrip("/")
            settings_by_name[name] = settings
            settings_by_id[id_] = settings
        self._logs = settings_by_id  # without those of containers that are gone
        return settings_by_name

    def stranded(self) -> Mapping[str, str]:
        """Find them by their exit code.

        What was running when the power went has 255, what could not be started 128 (moby
        daemon/daemon.go, `restore`, and daemon/start.go).
        """
        filters = {"status": ["exited"], "exited": ["128", "255"]}
        stranded: dict[str, str] = {}
        with self._call("list the containers of") as client:
            for listed in client.get("containers/json", all=1, filters=json.dumps(filters)):
                with _unless_gone():
                    container = client.get(f"containers/{listed['Id']}/json")
                    error = container["State"]["Error"]
                    policy = container["HostConfig"]["RestartPolicy"]["Name"]
                    if error and policy in ("always", "unless-stopped"):
                        name = container["Name"].lstrip("/")
                        stranded[name] = error
        return stranded

    def has_tasks(self) -> bool:
        filters = json.dumps({"label": ["com.docker.swarm.task.id"]})
        with self._call("list the containers of") as client:
            return bool(client.get("containers/json", filters=filters))

    def swarm_tokens(self) -> tuple[str, str]:
        with self._call("read the join tokens of") as client:
            tokens = client.get("swarm")["JoinTokens"]
            return tokens["Worker"], tokens["Manager"]

    def swarm_unlock_key(self) -> Secret:
        with self._call("ask for the unlock key of") as client:
            return Secret(str(client.get("swarm/unlockkey")["UnlockKey"]))

    def swarm_unlock(self, key: Secret) -> None:
        with self._call("unlock the Swarm on", JOIN_TIMEOUT_S) as client:
            client.post("swarm/unlock", {"UnlockKey": key.reveal()})

    def swarm_rotate_tokens(self) -> None:
        with self._call("create new join tokens on") as client:
            swarm = client.get("swarm")
            client.post(
                "swarm/update",
                swarm["Spec"],  # as it is: what is left out would become zero
                version=swarm["Version"]["Index"],
                rotateWorkerToken="true",
                rotateManagerToken="true",
            )

    def swarm_is_bare(self) -> bool:
        with self._call("list what is in the Swarm of") as client:
            contents = [client.get(kind) for kind in ("services", "secrets", "configs")]
            return not any(contents) and len(client.get("nodes")) == 1

    def swarm_ingress(self) -> Mapping[str, str]:
        with self._call("list the networks of") as client:
            networks = [each for each in client.get("networks") if each["Ingress"]]
            return (networks[0]["Options"] or {}) if networks else {}

    def swarm_replace_ingress(self, options: Mapping[str, str]) -> None:
        definition = {"Name": "ingress", "Driver": "overlay", "Ingress": True, "Options": options}
        with self._call("create the network ingress anew on") as client:
            with _unless_gone():
                client.delete("networks/ingress")
            client.post("networks/create", definition)  # refused until the old one has gone

    def swarm_nodes(self) -> tuple[SwarmNode, ...]:
        with self._call("list the nodes of the Swarm of") as client:
            return tuple(map(swarm_node, client.get("nodes")))

    def swarm_tasks(self, node_id: str) -> int:
        with self._call("list the tasks of the Swarm of") as client:
            tasks = client.get("tasks", filters=json.dumps({"node": [node_id]}))
            states = [task["Status"]["State"] for task in tasks]
            return sum(state in UNFINISHED for state in states)

    def swarm_lacking(self) -> int:
        with self._call("list the services of the Swarm of") as client:
            return sum(_missing_tasks(client).values())

    def swarm_tasks_of_lacking(self) -> dict[str, tuple[SwarmTask, ...]]:
        with self._call("list the tasks of the Swarm of") as client:
            lists = {
                name: client.get("tasks", filters=json.dumps({"service": [name]}))
                for name in _missing_tasks(client)
            }
            return {name: tuple(map(SwarmTask.of, tasks)) for name, tasks in lists.items()}

    def swarm_services(self) -> tuple[SwarmService, ...]:
        with self._call("list the services of the Swarm of") as client:
            return tuple(map(SwarmService.of, client.get(_whole(client, "services"))))

    def swarm_service_tasks(self) -> tuple[SwarmTask, ...]:
        with self._call("list the tasks of the Swarm of") as client:
            return tuple(map(SwarmTask.of, client.get(_whole(client, "tasks"))))

    def swarm_attached_nodes(self) -> frozenset[str]:
        filters = json.dumps({"runtime": ["attachment"], "desired-state": ["running"]})
        with self._call("list the network attachments of the Swarm of") as client:
            return frozenset(task["NodeID"] for task in client.get("tasks", filters=filters))

    def swarm_update(self, service: SwarmService, spec: JsonObject | None) -> str:
        """The registry's account stays that of the present spec."""
        rollback = "previous" if spec is None else "none"
        with self._call(f"update the service {service.name} on") as client, _unless_changed():
            path = _whole(client, f"services/{service.id}/update")
            try:
                client.post(path, spec or service.spec, version=service.version, rollback=rollback)
            except EngineRefusedError as error:
                if error.status not in (*range(400, 500), http.client.NOT_IMPLEMENTED):
                    raise
                return str(error).rpartition("desc = ")[2]  # without the code of the gRPC call
        return ""

    def swarm_set(self, node: SwarmNode, availability: str, labels: Mapping[str, str]) -> None:
        operation = "change a node of the Swarm of"
        with self._call(operation) as client, _unless_gone(), _unless_changed():
            entry = client.get(f"nodes/{node.id}")
            present = swarm_node(entry)
            if (present.availability, present.labels) == (node.availability, node.labels):
                spec = {**entry["Spec"], "Availability": availability, "Labels": dict(labels)}
                client.post(f"nodes/{node.id}/update", spec, version=entry["Version"]["Index"])

    def swarm_change(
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
                node = client.get(f"nodes/{node_id}")
                spec = node["Spec"]
                old_labels = spec.get("Labels") or {}
                spec["Labels"] = {**new_labels, **old_labels}
                if role:
                    spec["Role"] = role
                if availability:
                    spec["Availability"] = availability
                version = node["Version"]["Index"]
                client.post(f"nodes/{node_id}/update", spec, version=version)
        except HostError as error:
            # One of those that a new raft began without is a manager by name alone: it cannot be
            # demoted, and is removed as it is.
            if "can't find manager in raft memberlist" not in error.cause:
                raise
            self.swarm_remove(node_id)

    def swarm_published(self) -> tuple[RunningContainer, ...]:
        with self._call("list the Swarm's services on") as client:
            entries = client.get("services")
        services = map(read_service, entries)
        return tuple(service for service in services if service)

    def swarm_remove(self, node_id: str) -> None:
        with self._call("remove a node of the Swarm of") as client, _unless_gone():
            client.delete(f"nodes/{node_id}", force=1)

    def swarm_force_new(self, address: str) -> None:
        operation = "create a new raft for the Swarm of"
        info = self.info()
        if info is None or not info.swarm.is_manager:  # it would make up a Swarm
            raise HostError(operation, self._name, "it is not a manager")
        with self._call(operation, JOIN_TIMEOUT_S) as client:
            client.post("swarm/init", {**swarm_address(address), "ForceNewCluster": True})

    def swarm_init(self, address: str, labels: Mapping[str, str], pool: str = "") -> None:
        with self._call("initialise a Swarm on", JOIN_TIMEOUT_S) as client:
            body = {**swarm_address(address), "Spec": {"Labels": dict(labels)}}
            if pool:
                body |= {"DefaultAddrPool": [pool], "SubnetSize": 24}
            client.post("swarm/init", body)

    def swarm_join(self, address: str, manager: str, token: str) -> None:
        before = self.info()
        if before is not None and before.swarm.state != "inactive":
            # Or the clean-up below would leave a Swarm that this call never joined.
            cause = f"it is in a Swarm already ({before.swarm.state})"
            raise HostError("join a Swarm on", self._name, cause)
        try:
            with self._call(f"join the Swarm through {manager} on", JOIN_TIMEOUT_S) as client:
                body = {**swarm_address(address), "RemoteAddrs": [manager], "JoinToken": token}
                client.post("swarm/join", body)
        except HostError as error:
            # A join that the Engine gave up on goes on in the background (moby
            # daemon/cluster/swarm.go, `Join`), and would meet the next one.
            info = self.info()
            if info is None or info.swarm.state != "active":
                self.swarm_leave()
                raise
            if not info.swarm.cluster_id:
                raise HostError("join the Swarm on", self._name, error.cause) from error

    def swarm_leave(self) -> None:
        try:
            with self._call("leave the Swarm on", JOIN_TIMEOUT_S) as client:
                client.post("swarm/leave", force="true")
        except HostError:
            info = self.info()
            if info is None or info.swarm.state != "inactive":  # else it was in none
                raise

    def has_image(self, image: str) -> bool:
        try:
            with self._call("look for an image in") as client:
                client.get(f"images/{image}/json")
        except HostError as error:
            if _is_not_found(error.__cause__):
                return False
            raise
        return True

    def load_image(self, archive: Path, alive: Callable[[], None]) -> tuple[str, ...]:
        operation = "load an image into"
        names: list[str] = []
        with (
            self._call(operation, IMAGE_TIMEOUT_S) as client,
            archive.open("rb") as file,
            client.stream("POST", "images/load", {"quiet": "false"}, file) as answer,
        ):
            for message in messages(answer, alive):
                reason = failure(message)
                if reason:
                    raise HostError(operation, self._name, reason)
                text = message.get("stream", "")
                names += re.findall(r"^Loaded image: (.+)", text)
        return tuple(names)

    def save_image(self, image: str, archive: Path) -> None:
        with (
            self._call("save an image of", IMAGE_TIMEOUT_S) as client,
            replacing(archive) as (temporary, _),
            temporary.open("wb") as file,
            client.stream("GET", f"images/{image}/get", {}) as answer,
        ):
            shutil.copyfileobj(answer, file, SAVED_CHUNK_BYTES)

    def pull_image(self, image: str, alive: Callable[[], None]) -> None:
        """What fails after the daemon's 200 is an error, too."""
        operation = f"pull {image} into"
        account = _ACCOUNTS.header(image)
        name, separator, version = image.rpartition("@" if "@" in image else ":")
        if not separator or "/" in version:  # that was the registry's port
            name, version = image, "latest"
        with self._call(operation, IMAGE_TIMEOUT_S) as client:
            wanted = {"fromImage": name, "tag": version}
            with client.stream("POST", "images/create", wanted, account=account) as answer:
                for message in messages(answer, alive):
                    reason = failure(message)
                    if reason:
                        raise HostError(operation, self._name, reason)

    def remove_images(self) -> None:
        with self._call("remove the images of", IMAGE_TIMEOUT_S) as client:
            for image in client.get("images/json"):
                try:
                    client.delete(f"images/{image['Id']}", force="true")
                except EngineRefusedError as error:
                    if error.status not in (404, 409):  # gone, or in use by somebody else's
                        raise

    def container(self, name: str) -> ContainerState | None:
        try:
            with self._call("inspect a container of") as client:
                container = client.get(f"containers/{name}/json")
                status = self._status(container["State"])
                restarts = int(container["RestartCount"])
                lines: tuple[str, ...] = ()
                if status != "running" or restarts:
                    lines = _last_lines(client, name)
        except HostError as error:
            if _is_not_found(error.__cause__):
                return None
            raise
        labels = container["Config"].get("Labels") or {}
        return ContainerState(
            definition=str(labels.get(DEFINITION, "")),
            status=status,
            restarts=restarts,
            last_lines=lines,
        )

    def _status(self, state: JsonObject) -> str:
        """Return a container's status; `lost` for one that runs by the Engine's account alone.

        Its process ended while containerd was down, and the Engine does not look for it again.
        """
        status = str(state["Status"])
        pid = state.get("Pid")
        if status == "running" and pid and not (self._root / f"proc/{pid}").exists():
            return "lost"
        return status

    def run_container(self, container: Container) -> None:
        """Run it with the host's network, without any right that it does not need."""
        environment = []
        if container.token:
            environment = [f"{CONSUL_TOKEN}={container.token.reveal()}"]
        definition = {
            "Image": container.image,
            "Entrypoint": list(container.entrypoint),
            "Cmd": list(container.command),
            "Env": environment,
            "Labels": {DEFINITION: container.definition},
            "User": "0",  # some images name another, who cannot read root's files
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
            with _unless_gone():
                client.post(f"containers/{container.name}/stop", t=TIMEOUT_S)
                client.delete(f"containers/{container.name}", force=1)
            client.post("containers/create", definition, name=container.name)
            client.post(f"containers/{container.name}/start")

    def is_outdated(self, name: str) -> bool:
        with self._call("compare the image of a container of") as client:
            container = client.get(f"containers/{name}/json")
            present = client.get(f"images/{container['Config']['Image']}/json")
            return bool(container["Image"] != present["Id"])

    def start_container(self, name: str) -> None:
        with self._call(f"start container {name} in") as client:
            client.post(f"containers/{name}/start")

    def restart_container(self, name: str) -> None:
        with self._call(f"restart container {name} in", JOIN_TIMEOUT_S) as client:
            client.post(f"containers/{name}/restart", t=TIMEOUT_S)

    def let_end(self, name: str) -> None:
        with self._call(f"change container {name} in") as client:
            client.post(f"containers/{name}/update", {"RestartPolicy": {"Name": "no"}})

    def remove_container(self, name: str) -> None:
        with self._call(f"remove container {name} from", JOIN_TIMEOUT_S) as client, _unless_gone():
            client.delete(f"containers/{name}", force=1)

    def watch(self, wake: Callable[[], None], stop: threading.Event) -> None:
        """Follow the daemon's events, and connect again after any failure."""
        filters = {"type": ["container"], "event": ["die"]}
        while not stop.is_set():
            with contextlib.suppress(*CLIENT_ERRORS):
                client = EngineClient(self._socket, TIMEOUT_S)
                client.ping()
                client.timeout_s = None  # for as long as no container ends
                with client.stream("GET", "events", {"filters": json.dumps(filters)}) as answer:
                    for _ in messages(answer, wake):
                        if stop.is_set():
                            return
            stop.wait(WATCH_RETRY_S)

    def execute(self, container: str, *command: str) -> None:
        operation = f"run {' '.join(command[:2])} in container {container} of"
        # With a terminal, for then the output comes as it is.
        definition = {"Cmd": command, "Tty": True, "AttachStdout": True, "AttachStderr": True}
        with self._call(operation) as client:
            id_ = client.post(f"containers/{container}/exec", definition)["Id"]
            with client.stream("POST", f"exec/{id_}/start", {}, {"Tty": True}) as answer:
                output = answer.read()
            result = client.get(f"exec/{id_}/json")
            if result["ExitCode"]:
                text = output.decode("utf-8", "replace")
                text = text.replace("\r", "").strip()
                raise HostError(operation, self._name, text)


def _is_not_found(error: BaseException | None) -> bool:
    return isinstance(error, EngineRefusedError) and error.status == http.client.NOT_FOUND


@contextlib.contextmanager
def _unless_gone() -> Iterator[None]:
    """What is asked for may be gone: somebody else, or this program before a kill, removed it."""
    try:
        yield
    except EngineRefusedError as error:
        if not _is_not_found(error):
            raise


@contextlib.contextmanager
def _unless_changed() -> Iterator[None]:
    """Somebody else may have changed what is updated: the next round looks again."""
    try:
        yield
    except EngineRefusedError as error:
        if "update out of sequence" not in str(error):
            raise


def _missing_tasks(client: EngineClient) -> dict[str, int]:
    """Return how many tasks are missing, by the name of each service that lacks some.

    Engines since 20.10 add a status to the list. Of a job, tasks that have ended count there as
    missing ones.
    """
    missing = {}
    for service in client.get("services", status="true"):
        status = service.get("ServiceStatus") or {}
        count = status.get("DesiredTasks", 0) - status.get("RunningTasks", 0)
        if count > 0 and not service["Spec"]["Mode"].keys() & {"ReplicatedJob", "GlobalJob"}:
            missing[service["Spec"]["Name"]] = count
    return missing


def _whole(client: EngineClient, path: str) -> str:
    """Return the path in the daemon's own API: an older one leaves out the fields it lacks."""
    client.ping()
    return f"/v{client.own_api}/{path}"


def swarm_address(address: str) -> JsonObject:
    """Return where the others find a node of the Swarm, as `init` and `join` take it."""
    return {"AdvertiseAddr": address, "ListenAddr": f"{address}:{paths.SWARM_MANAGER_PORT}"}


def _log_settings(client: EngineClient, listed: JsonObject) -> LogSettings:
    """Return how the log of a container on the Engine's list is kept."""
    container = client.get(f"containers/{listed['Id']}/json")
    config = container["HostConfig"]["LogConfig"]
    return LogSettings(
        driver=config["Type"],
        opts=config["Config"] or {},
        made=float(listed["Created"]),
    )


def _last_lines(client: EngineClient, container: str) -> tuple[str, ...]:
    """Return the end of a container's log, without tokens."""
    outputs = {"stdout": 1, "stderr": 1, "tail": LOG_LINES}
    with client.stream("GET", f"containers/{container}/logs", outputs) as answer:
        log = without_frames(answer.read())
    text = without_tokens(log.decode("utf-8", "replace"))
    lines = [line.strip() for line in text.splitlines()]
    return tuple(line for line in lines if line)
