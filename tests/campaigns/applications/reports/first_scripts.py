"""The scripts that the reports of `first` share."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from tests.lab.faults.trials import Role, Script, server, worker

SERVE = "echo ok > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"
PAUSE = "nodeagent pause a trial"
RESUME = "nodeagent resume"


def service(
    on: Role | None, script: str = SERVE, deploy: Mapping[str, Any] | None = None, **keys: Any
) -> dict[str, Any]:
    """A service of a stack file, which runs a script, or its image's command if that is empty."""
    role = "manager" if on == "server" else on
    placement = {"placement": {"constraints": [f"node.role == {role}"]}} if on else {}
    command = {"command": ["sh", "-c", script.replace("$", "$$")]} if script else {}
    return {
        "image": "$BOX",
        "stop_grace_period": "1s",
        "deploy": {"endpoint_mode": "dnsrr", **placement, **(deploy or {})},
        **command,
        **keys,
    }


def port(published: int, target: int = 8080) -> list[dict[str, Any]]:
    return [{"published": published, "target": target, "mode": "host"}]


def stack(name: str, services: Mapping[str, Any], *, flags: str = "", **sections: Any) -> Script:
    """Deploy a stack file."""
    text = json.dumps({"version": "3.8", "services": services, **sections}, indent=1)
    command = f"docker stack deploy --detach --resolve-image never {flags} -c - {name}"
    return server(f"{command} <<'END'\n{text}\nEND")


def image(tag: str, **programs: str) -> Script:
    """Make an image on the server that has these scripts in /bin, and runs the one named start."""
    files = "".join(
        f"cat > /bin/{name} <<'FILE'\n#!/bin/sh\n{text}\nFILE\nchmod 755 /bin/{name}\n"
        for name, text in programs.items()
    )
    return server(
        f"docker run -i --name layer --network none $BOX sh <<'END'\n{files}END\n"
        f"docker commit --change 'CMD [\"start\"]' layer {tag}\n"
        "docker rm layer"
    )


def soon(script: Script) -> Script:
    """Repeat a script until it succeeds, for about a minute."""
    wait = '[ "$(date +%s)" -lt $end ] || exit 1; sleep 0.5'
    return Script(script.on, f"end=$(($(date +%s) + 60)); until {script.text}; do {wait}; done")


def task(name: str, pattern: str) -> Script:
    """Succeeds if the state and error of one of the service's tasks match."""
    columns = "'{{.CurrentState}} {{.Error}}'"
    return server(f"docker service ps --no-trunc --format {columns} {name} | grep -E '{pattern}'")


def running(name: str) -> Script:
    """Wait until a task of the service runs."""
    return soon(task(name, "^Running"))


def logged(name: str, pattern: str) -> Script:
    return server(f"timeout 10 docker service logs --raw {name} 2>&1 | grep -E '{pattern}'")


def update_is(name: str, state: str) -> Script:
    template = "'{{.UpdateStatus.State}}'"
    return server(f"docker service inspect --format {template} {name} | grep -x {state}")


def worker_is(status: str) -> Script:
    template = "'{{.Hostname}} {{.Status}}'"
    return server(f'docker node ls --format {template} | grep -x "$WORKER {status}"')


def removed(name: str) -> tuple[Script, ...]:
    """Remove a stack, and what it has left on both machines."""
    its = f"--filter label=com.docker.stack.namespace={name}"
    left = f"$(docker ps -aq {its}; docker network ls -q {its})"
    sweep = (
        f'for _ in $(seq 40); do [ -z "{left}" ] && break; sleep 0.5; done\n'
        f"docker network ls -q {its} | xargs -r docker network rm\n"
        f"docker volume ls -q {its} | xargs -r docker volume rm"
    )
    return server(f"docker stack rm {name}\n{sweep}"), worker(sweep)
