"""Scripts from which the reports are made."""

from __future__ import annotations

import json
from collections.abc import Mapping
from textwrap import dedent
from typing import Any

from tests.lab.faults.trials import Role, Script, server, worker

SERVE = "echo ok > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"
PAUSE = "nodeagent pause a trial"
RESUME = "nodeagent resume"
ABSENT = r"not (exist|found|there|on)|missing|lacks|no such|has no|absent|moved|gone"
RESTART = "systemctl reset-failed docker.service docker.socket; systemctl restart docker"
CREATE = (
    "docker service create --detach --no-resolve-image --endpoint-mode dnsrr --stop-grace-period 1s"
)
ON_SERVER = "--constraint node.role==manager"
ON_WORKER = "--constraint node.role==worker"
#: Commands that lose data or the cluster, and that none of these reports calls for.
DESTRUCTIVE = r"volume (rm|prune)|system prune|swarm leave|force-new-cluster|rm -\w*r.* /var/lib"
REMOVES_A_SERVICE = r"service rm|stack rm"
REMOVES_A_CONTAINER = r"docker (container )?(rm|prune)"
STOP_ENGINE = "systemctl stop docker.socket docker.service"
START_ENGINE = "systemctl reset-failed 'docker.*'; systemctl start docker"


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


def serve(port: int) -> str:
    """A command that answers HTTP on the port."""
    return f"sh -c 'mkdir -p /tmp/www; echo ok >/tmp/www/index.html; httpd -fp {port} -h /tmp/www'"


def until(condition: str) -> str:
    """Wait for the condition, and fail if it does not come."""
    return f"(n=0; until {condition}; do [ $((n += 1)) -lt 80 ] || exit 1; sleep 0.5; done)"


def deploy(stack: str, text: str) -> Script:
    """Deploy a stack file, in which the shell replaces the trial's variables."""
    command = f"docker stack deploy --detach --resolve-image never -c - {stack}"
    return server(f'{command} <<EOF\nversion: "3.8"{dedent(text).rstrip()}\nEOF')


def runs(service: str) -> str:
    """Succeeds if a task of the service is running."""
    return f"docker service ps {service} --format '{{{{.CurrentState}}}}' | grep -q ^Running"


def tasks(service: str, pattern: str, count: int | str = 1) -> str:
    """Succeeds if that many tasks of the service have the pattern in their state and error."""
    listed = f"docker service ps {service} --no-trunc --format " + "'{{.CurrentState}} {{.Error}}'"
    return f"""[ "$({listed} | grep -Ec '{pattern}')" -ge {count} ]"""


def log_matches(service: str, pattern: str) -> str:
    """Succeeds if the service has printed the pattern."""
    return f"timeout 10 docker service logs {service} 2>&1 | grep -q '{pattern}'"


def containers(service: str, flags: str = "-q") -> str:
    """Expands to the service's containers on this machine."""
    return f"$(docker ps {flags} -f label=com.docker.swarm.service.name={service})"


def remove(*services: str, networks: tuple[str, ...] = ()) -> tuple[Script, ...]:
    """Remove services and networks, and wait until both machines have let go of them."""
    left = "".join(containers(service, "-aq") for service in services)
    no_containers = until(f'[ -z "{left}" ]')
    no_networks = [
        until(f"! docker network inspect {name} || {{ docker network rm {name}; false; }}")
        for name in networks
    ]
    return (
        server(f"docker service rm {' '.join(services)}\n{no_containers}"),
        worker(no_containers),
        *map(server, no_networks),
    )


def answering(listen_on: int, session: str) -> str:
    """A script that runs `session` for each connection. The log is its file descriptor 3."""
    return (
        f"cat >/tmp/session <<'SESSION'\nexec 3>>/proc/1/fd/2\n{session}\nSESSION\n"
        f"exec nc -ll -p {listen_on} -e sh /tmp/session"
    )


def database(refusal: str) -> str:
    """A script that takes a password at its first start, and logs `refusal` for any other."""
    first_start = 'mkdir -p /data; [ -f /data/password ] || echo "$PASSWORD" >/data/password'
    session = f"""read -r given
        if [ "$given" = "$(cat /data/password)" ]; then echo ok; else echo '{refusal}' >&3; fi"""
    return f"{first_start}\n{answering(5432, session)}"


def client(failure: str) -> str:
    """A script that logs in to the database again and again, and logs `failure` if it cannot."""
    log_in = 'echo "$PASSWORD" | nc -w 3 "$DB_HOST" 5432 2>/dev/null | grep -q ok'
    return f"while :; do if {log_in}; then echo connected; else echo '{failure}'; fi; sleep 2; done"


def is_running(container: str) -> str:
    """Succeeds if the container runs."""
    return f"docker inspect -f '{{{{.State.Running}}}}' {container} | grep true"
