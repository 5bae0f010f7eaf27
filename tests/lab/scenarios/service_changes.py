"""An owner who changes his services with the `docker` command, and what the Swarm makes of it."""

from __future__ import annotations

import contextlib
import json
import re
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import docker

from tests.lab.clusters import cluster
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Machine

BAD = "VERSION=bad"
#: It takes three seconds to get healthy, and one to end. The bad version ends at once.
PROGRAM = (
    "[ $$VERSION != bad ]; trap 'sleep 1; exit' TERM; sleep 3; touch /tmp/up; sleep 99999 & wait"
)
#: What a command may rightly fail with, after a rollback by the owner or by the Swarm.
REFUSALS = "does not have a previous spec|secret .*not found|is in use"
#: For so long `docker service update` looks at the tasks, before it says that they have converged.
VERIFY_S = 5


@dataclass(frozen=True)
class Service:
    """A service and its tasks, as the Engine's API has listed them."""

    inspected: dict[str, Any]
    tasks: list[dict[str, Any]]

    @property
    def spec(self) -> dict[str, Any]:
        return dict(self.inspected["Spec"])

    @property
    def container(self) -> dict[str, Any]:
        return dict(self.spec["TaskTemplate"]["ContainerSpec"])

    @property
    def update_state(self) -> str:
        return str(self.inspected.get("UpdateStatus", {}).get("State", ""))

    @property
    def wanted(self) -> list[dict[str, Any]]:
        return [task for task in self.tasks if task["DesiredState"] in ("ready", "running")]

    @property
    def running(self) -> list[dict[str, Any]]:
        """With a health check, a task runs only once it is healthy."""
        return [task for task in self.tasks if task["Status"]["State"] == "running"]

    @property
    def healthy(self) -> int:
        """How many replicas run. After a failed update the Swarm can keep several tasks of one."""
        return len({task["Slot"] for task in self.running})

    @property
    def ports(self) -> list[int]:
        """The containers' ports that their Engines have published."""
        statuses = [task["Status"].get("PortStatus", {}) for task in self.running]
        return sorted({port["TargetPort"] for each in statuses for port in each.get("Ports", ())})

    @property
    def is_at_rest(self) -> bool:
        """Whether the Swarm has done all that it can."""
        if self.update_state in ("updating", "rollback_started"):
            return False
        if self.update_state.endswith("paused") or BAD in self.container["Env"]:
            return not any(task["Status"]["State"] == "starting" for task in self.wanted)
        replicas = self.spec["Mode"]["Replicated"]["Replicas"]
        return self.healthy == replicas and self.running == self.wanted

    def describe(self) -> str:
        lines = [f"{self.spec['Name']} {self.container['Env']} {self.update_state}"]
        for task in sorted(self.tasks, key=lambda task: task["CreatedAt"]):
            template, status = task["Spec"], task["Status"]
            lines.append(
                f"  {task['CreatedAt'][11:22]} slot {task.get('Slot')} "
                f"on {task.get('NodeID', '-')[:4]} {template['ContainerSpec']['Env']} "
                f"force {template.get('ForceUpdate', 0)} wanted {task['DesiredState']}, "
                f"{status['State']} since {status['Timestamp'][11:22]} {status.get('Err', '')[:60]}"
            )
        return "\n".join(lines)


@dataclass
class Swarm:
    """The services of a Swarm by their names, listed anew three times a second."""

    manager: Machine
    services: dict[str, Service] = field(default_factory=dict)
    changed_at: dict[str, float] = field(default_factory=dict)
    gaps_s: dict[str, float] = field(default_factory=dict)  # without a running task
    listed_at: float = field(default_factory=time.monotonic)

    def look(self, engine: Any) -> None:
        now = time.monotonic()
        tasks = sorted(engine.tasks(), key=lambda task: task["ID"])
        services = {}
        for inspected in engine.services():
            name = inspected["Spec"]["Name"]
            service = Service(inspected, [t for t in tasks if t["ServiceID"] == inspected["ID"]])
            if name not in self.services or _state(service) != _state(self.services[name]):
                self.changed_at[name] = now
            if not service.running:
                self.gaps_s[name] = self.gaps_s.get(name, 0) + now - self.listed_at
            services[name] = service
        self.services, self.listed_at = services, now

    def is_settled(self, name: str, since: float) -> bool | Waiting:
        service = self.services.get(name)
        if service is None:
            return False
        is_verified = self.listed_at > max(since, self.changed_at[name]) + VERIFY_S
        return (service.is_at_rest and is_verified) or Waiting(service.describe())

    def wait_settled(self, name: str) -> Service:
        since = time.monotonic()
        wait_until(lambda: self.is_settled(name, since), 180, f"{name} to converge", pause_s=0.3)
        return self.services[name]


def _state(service: Service) -> tuple[object, ...]:
    return service.inspected["Version"], [task["ID"] for task in service.running]


@contextlib.contextmanager
def watching(manager: Machine) -> Iterator[Swarm]:
    swarm, has_ended = Swarm(manager), threading.Event()
    socket = cluster.inside(manager, "/run/docker.sock")

    def watch() -> None:
        with docker.APIClient(f"unix://{socket}", version="1.41") as engine:
            while not has_ended.wait(0.3):
                swarm.look(engine)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield swarm
    finally:
        has_ended.set()
        thread.join()


@dataclass
class Owner:
    """He has one stack of one service, and keeps all of his changes but the bad ones in its file.

    Each of `COMMANDS` is a method. Nothing is on an overlay network, and ports are published in
    host mode, since the box's kernel may lack IPVS.
    """

    swarm: Swarm
    stack: str
    update_config: dict[str, str]
    replicas: int = 1
    version: int = 1
    port: int = 8001
    secret: int = 1

    @property
    def name(self) -> str:
        return f"{self.stack}_web"

    @property
    def service(self) -> Service:
        return self.swarm.services[self.name]

    def create(self) -> None:
        self._create_secret()
        self.deploy()

    def deploy(self) -> None:
        """Deploy the file, changed or not."""
        web = {
            "image": cluster.BOX_IMAGE,
            "command": ["sh", "-ec", PROGRAM],
            "environment": {"VERSION": self.version},
            "ports": [{"target": self.port, "mode": "host"}],
            "secrets": [{"source": "word", "target": "word"}],
            "healthcheck": {
                "test": ["CMD", "test", "-e", "/tmp/up"],
                "start_interval": "2s",
                "start_period": "1m",
                "interval": "5m",
            },
            "deploy": {
                "replicas": self.replicas,
                "endpoint_mode": "dnsrr",
                "restart_policy": {"delay": "20s"},
                **({"update_config": self.update_config} if self.update_config else {}),
            },
        }
        file = {
            "services": {"web": web},
            "networks": {"default": {"external": True, "name": "bridge"}},
            "secrets": {"word": {"external": True, "name": f"{self.stack}-{self.secret}"}},
        }
        self._docker(f"stack deploy --resolve-image=never -c - {self.stack}", json.dumps(file))

    def release(self) -> None:
        self.version += 1
        self.deploy()

    def good(self) -> None:
        self.version += 1
        self._update(f"--env-add=VERSION={self.version}")

    def bad(self) -> None:
        self._update(f"--env-add={BAD}")

    def label(self) -> None:
        self._update("--label-add=team=web")

    def scale(self) -> None:
        self.replicas = self.replicas % 3 + 1
        self._docker(f"service scale --detach {self.name}={self.replicas}")

    def ports(self) -> None:
        [old] = self.service.spec["EndpointSpec"]["Ports"]
        self.port += 1
        port = "mode=host,target="
        self._update(f"--publish-rm={port}{old['TargetPort']} --publish-add={port}{self.port}")

    def rollback(self) -> None:
        self._docker(f"service rollback --detach {self.name}")

    def rotate(self) -> None:
        """Replace the secret, and remove the old one."""
        [old] = [each["SecretName"] for each in self.service.container["Secrets"]]
        self.secret += 1
        self._create_secret()
        self._update(f"--secret-rm={old} --secret-add=src={self.stack}-{self.secret},target=word")
        self.swarm.wait_settled(self.name)
        self._docker(f"secret rm {old}")

    def _create_secret(self) -> None:
        self._docker(f"secret create {self.stack}-{self.secret} -", "hush")

    def _update(self, options: str) -> None:
        self._docker(f"service update --detach {options} {self.name}")

    def _docker(self, words: str, stdin: str = "") -> None:
        """Run a command; again if the service has changed while it ran."""

        def is_taken() -> bool:
            argv = ("docker", *words.split())
            said = self.swarm.manager.run(*argv, input=stdin, check=False, timeout_s=90)
            if "update out of sequence" in said.stderr:
                return False
            if said.returncode and not re.search(REFUSALS, said.stderr):
                raise LabError(f"docker {words}: {said.stderr}")
            return True

        wait_until(is_taken, 90, f"docker {words}")


COMMANDS = ("deploy", "release", "good", "bad", "label", "scale", "ports", "rollback", "rotate")
