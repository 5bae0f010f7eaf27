"""Web servers behind Caddy, in a file as people write it, and a client that never stops asking.

The lab's machines have no virtual IPs, so each service has `dnsrr`, and Caddy has a host port.
"""

from __future__ import annotations

import ast
import contextlib
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.volumes import Owner

CLIENT = Path(__file__).parents[1] / "observers/steady_client.py"
CHECK = {"test": "wget -qO- 127.0.0.1:8080"}  # with Docker's default interval
DNSRR = {"endpoint_mode": "dnsrr"}
UNTIL_STOPPED = "trap 'exit 0' TERM; wait"
Service = dict[str, Any]
UPDATES, PER_S = 10, 20  # in a test that no request fails


class Answer(NamedTuple):
    at: float
    url: str
    text: str


@contextlib.contextmanager
def new_cluster(lab: Lab, home: Path, machines: Mapping[str, int]) -> Iterator[Owner]:
    """With the default settings."""
    with checkouts.owner(lab, home) as owner:
        owner.rent(machines, stand_ins=("caddy:2",))
        owner.laptop.must("nodeagent bootstrap demo machines.txt")
        yield owner


def program(script: str, **keys: Any) -> Service:
    command = ["sh", "-c", script.replace("$", "$$")]
    return {"image": images.BOX_IMAGE, "command": command, "deploy": DNSRR, **keys}


NEVER_HEALTHY = program("sleep 3; echo no such table; exit 1", healthcheck=CHECK)


def server(answer: str, *, handles_sigterm: bool = True, then: str = "", **keys: Any) -> Service:
    """It needs a second to start."""
    start = f"sleep 1; mkdir -p /tmp/www; echo {answer} >/tmp/www/index.html"
    listen = "httpd -f -p 8080 -h /tmp/www"
    ending = f"{listen} & {then or UNTIL_STOPPED}" if handles_sigterm else f"exec {listen}"
    return program(f"{start}; {ending}", **keys)


def write_stack(home: Path, name: str, services: Mapping[str, Service], caddyfile: str = "") -> str:
    """Return the file's name. With a Caddyfile, the stack has a proxy on port 80 of server1."""
    content: dict[str, Any] = {"name": name, "services": dict(services)}
    mounts = [mount for each in services.values() for mount in each.get("volumes", ())]
    content["volumes"] = {mount.partition(":")[0]: {} for mount in mounts}
    if caddyfile:
        (home / f"{name}.caddy").write_text(caddyfile)
        content["services"]["proxy"] = {
            "image": "caddy:2",
            "ports": [{"published": 80, "target": 80, "mode": "host"}],
            "volumes": [f"./{name}.caddy:/etc/caddy/Caddyfile:ro"],
            "deploy": DNSRR | {"placement": {"constraints": ["node.hostname==server1"]}},
        }
    (home / f"{name}.yaml").write_text(yaml.safe_dump(content))
    return f"{name}.yaml"


@contextlib.contextmanager
def requesting(lab: Lab, file: Path, urls: Sequence[str], per_s: float) -> Iterator[list[Answer]]:
    """Yield a list that has the answers afterwards, in the order of their requests."""
    file.write_text("")
    command = shlex.join([sys.executable, str(CLIENT), str(per_s), *urls])

    def read() -> list[Answer]:
        rows = [line.split(" ", 2) for line in file.read_text().split("\n")[:-1]]
        return sorted(Answer(float(at), url, ast.literal_eval(text)) for at, url, text in rows)

    lab.start("client", "sh", "-c", f"exec {command} >>{file}", listens=lambda _: bool(read()))
    answers: list[Answer] = []
    try:
        yield answers
        count = len(read()) + per_s * len(urls)
        wait_until(lambda: len(read()) > count, 60, "another second of answers")
    finally:
        lab.stop("client")
    answers += read()
