"""Deploys twenty public stack files in their shapes, with busybox in place of their images.

Each file in this folder is written after the public one that its `x-source` names, by repository
and path. It keeps the modes, constraints, restart policies, limits, mounts, networks, variables,
secrets, configs and health checks, and a part of the arguments and labels. A service's `x-stand-in`
has the fields of `StandIn`.

The lab's containers have no IPVS. So every service gets the endpoint mode `dnsrr`, and its ports
are published in host mode. A port that two files publish has another number in one of them.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.lab.faults.trials import Pair, server, worker
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until

FILES = sorted(Path(__file__).parent.glob("*.yml"))
DIRECTORY = "/srv/stacks"  # on the server

_MAKE_BIND_SOURCES = """
mkdir -p /var/data/nextcloud /var/data/runtime/nextcloud
cd /var/data/nextcloud; mkdir html apps config data database-dump
cd /var/data/runtime/nextcloud; mkdir db redis
"""
#: What the files' instructions have the owner do first. `text` is each config's and secret's file.
_PREPARE_SWARM = f"""
mkdir -p {DIRECTORY}; cd {DIRECTORY}; mkdir prometheus alertmanager
echo example > text
for name in secret_key access_key rexray_do_token; do docker secret create $name text; done
for name in traefik-public proxy; do docker network create --driver overlay $name; done
docker node update --label-add traefik-public.certificates=true $SERVER
docker node update --label-add minio1=true --label-add minio2=true $SERVER
docker node update --label-add minio3=true --label-add minio4=true $WORKER
"""
#: What swarm-cronjob does each minute, after its internal/worker/worker.go.
START_CRON_JOBS = server("""
docker service update --detach --no-resolve-image --force --replicas 1 cronjob_date
docker service update --detach --no-resolve-image --force cronjob_info
""")


@dataclass(frozen=True, kw_only=True)
class StandIn:
    """What the real program does, as far as it can be seen from outside."""

    listens: Sequence[int | str] = ()  # ports, or ADDRESS:PORT
    writes: Sequence[str] = ()  # directories
    connects: Sequence[str] = ()  # HOST:PORT; it logs an error for each attempt, until one works
    exits_after_s: int | None = None  # with exit code 0; None: it keeps running

    def script(self) -> str:
        lines = [f"httpd -p {port} -h /tmp" for port in self.listens]
        lines += [f"date > {directory}/started" for directory in self.writes]
        for peer in self.connects:
            host, port = peer.split(":")
            lines.append(f"until nc -w 3 {host} {port} </dev/null; do sleep 5; done")
            lines.append(f"echo connected to {peer}")
        seconds = "infinity" if self.exits_after_s is None else self.exits_after_s
        return "\n".join([*lines, f"exec sleep {seconds}"])


def _host_port(mapping: str) -> dict[str, Any]:
    """Return the long form of `PUBLISHED:TARGET` or `TARGET`, in host mode."""
    published, _, target = mapping.rpartition(":")
    return {"mode": "host", "target": int(target), "published": int(published or 0)}


def _service_for_the_lab(service: dict[str, Any]) -> dict[str, Any]:
    script = StandIn(**service["x-stand-in"]).script()
    return service | {
        "image": images.BOX_IMAGE,
        "entrypoint": ["sh", "-ec", script, "stand-in"],  # ignores the arguments in `command`
        "ports": [_host_port(mapping) for mapping in service.get("ports", ())],
        "deploy": service.get("deploy", {}) | {"endpoint_mode": "dnsrr"},
    }


def stack_for_the_lab(file: Path) -> dict[str, Any]:
    stack: dict[str, Any] = yaml.safe_load(file.read_text("utf-8"))
    services = {name: _service_for_the_lab(each) for name, each in stack["services"].items()}
    return stack | {"version": "3.9", "services": services}


def service_names() -> list[str]:
    return [f"{file.stem}_{name}" for file in FILES for name in stack_for_the_lab(file)["services"]]


def deploy(pair: Pair) -> None:
    """Deploy all stacks, and return when each of their tasks runs or has completed."""
    pair.run([server(_MAKE_BIND_SOURCES), worker(_MAKE_BIND_SOURCES), server(_PREPARE_SWARM)])
    for file in FILES:
        path = f"{DIRECTORY}/{file.name}"
        pair.server.write(path, json.dumps(stack_for_the_lab(file)))
        command = ["docker", "stack", "deploy", "--detach", "--resolve-image=never", "-c", path]
        pair.run([server(shlex.join([*command, file.stem]))])

    def have_started() -> bool | Waiting:
        columns = "{{.CurrentState}} {{.Name}} {{.Error}}"
        listing = f"docker service ps --no-trunc --format '{columns}' $(docker service ls --quiet)"
        tasks = pair.server.sh(listing, timeout_s=120).splitlines()
        late = [task for task in tasks if not task.startswith(("Running", "Complete"))]
        return not late or Waiting(late)

    wait_until(have_started, 600, "all tasks to start", pause_s=10.0)
