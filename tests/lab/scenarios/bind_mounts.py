"""Stacks of one service that keeps its data in a directory of its node, and their refusals."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, TypeVar

import yaml

from tests.lab.clusters import cluster
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner, Writes

T = TypeVar("T")

_COMMAND = re.compile(r"^ +(nodeagent (?:.*\\\n)*.*)$", re.MULTILINE)
_EDIT = re.compile(
    r"In the stack file, replace (\S+) with (\S+), and deploy it with (--switch-data [\w-]+)\."
)


@dataclass
class Stack:
    """A stack file on the laptop, with a service that sleeps and mounts `source` at /data."""

    owner: Owner
    name: str
    source: str  # a path, or a volume's name

    key: ClassVar[str] = "app"
    target: ClassVar[str] = "/data"

    @property
    def service(self) -> str:
        return f"{self.name}_{self.key}"

    @property
    def file(self) -> Path:
        return self.owner.laptop.home / f"{self.name}.yaml"

    @property
    def command(self) -> str:
        return f"nodeagent deploy demo {self.file.name}"

    def write(self, node: Machine | None = None) -> str:
        """Write the file, with a constraint if a node is given; return the command to deploy it."""
        document = self._document()
        service = document["services"][self.key]
        service["volumes"] = [f"{self.source}:{self.target}"]
        service["deploy"] = {"endpoint_mode": "dnsrr", "restart_policy": {"delay": "1s"}}
        if node is not None:
            service["deploy"]["placement"] = {"constraints": [f"node.hostname=={node.name}"]}
        if not self.source.startswith("/"):
            document["volumes"] = {self.source: {}}
        self.file.write_text(yaml.safe_dump({"name": self.name, **document}))
        return self.command

    def deploy(self, node: Machine) -> None:
        """Start it on this node. The file then loses its constraint, so that the data may move."""
        self.owner.laptop.must(self.write(node))
        self.write()

    def sh(self, node: Machine, script: str) -> str:
        """Run a script in its container, in the mounted directory."""
        return volumes.run_in(node, self.service, "sh", "-ec", f"cd {self.target}; {script}")

    def container(self, node: Machine) -> str:
        return volumes.container(node, self.service)

    def started_containers(self, node: Machine) -> set[str]:
        """Each of its containers that the node lists and has ever started, with the time."""
        inspect = "xargs -r docker inspect -f '{{.State.StartedAt}} {{.Name}}'"
        listed = node.sh(f"docker ps -aqf name=^{self.service} | {inspect} || :")
        return {line for line in listed.splitlines() if line.startswith("2")}

    def _document(self) -> dict[str, Any]:
        service = {"image": cluster.BOX_IMAGE, "command": "sleep 1d", "stop_signal": "KILL"}
        return {"services": {self.key: service}}


class Database(Stack):
    """PostgreSQL. Its files are in `pg` below the source, which may contain other files too."""

    key = "db"
    target = "/var/lib/postgresql/data"

    def writing(self, *nodes: Machine) -> AbstractContextManager[Writes]:
        """See `volumes.writing`. This client is slower, because several run at the same time."""
        return volumes.writing(nodes, self.service, pause_s=1)

    def rows(self, node: Machine) -> set[str]:
        return volumes.written_rows(node, self.service)

    def _document(self) -> dict[str, Any]:
        service = {
            "image": volumes.POSTGRES,
            "environment": {
                "POSTGRES_USER": "app",
                "POSTGRES_PASSWORD_FILE": "/run/secrets/word",
                "PGDATA": f"{self.target}/pg",
            },
            "secrets": ["word"],
            "healthcheck": {
                "test": "pg_isready --host 127.0.0.1",
                "interval": "3s",
                "start_period": "10m",
            },
        }
        return {"services": {self.key: service}, "secrets": {"word": {"content": "hush"}}}


def in_parallel(function: Callable[[T], object], items: Iterable[T]) -> None:
    """Commands mostly wait, so those of different stacks run at the same time."""
    with ThreadPoolExecutor(max_workers=8) as pool:
        list(pool.map(function, items))


def refusal(owner: Owner, command: str) -> str:
    """Type a command that has to be refused, and return what it prints."""
    said = owner.laptop.type(command)
    assert said.endswith("exit 3"), said
    return said


def follow(stack: Stack, said: str) -> None:
    """Do what a refusal says, in its order: type each command, and make each edit of the file."""
    steps = list(_advice_in(said))
    assert steps, said
    for step in steps:
        if isinstance(step, str):
            stack.owner.laptop.must(_confirmed(step))
            continue
        old, new, option = step.groups()
        text = stack.file.read_text()
        assert old in text, said
        stack.file.write_text(text.replace(old, new))
        stack.source = stack.source.replace(old, new)
        stack.owner.laptop.must(f"{stack.command} {option}")


def _advice_in(said: str) -> Iterator[str | re.Match[str]]:
    """Yield the commands that stand on lines of their own, and the edits between them."""
    for position, part in enumerate(_COMMAND.split(said)):
        if position % 2:
            yield part
        else:
            yield from _EDIT.finditer(" ".join(part.split()))


def _confirmed(command: str) -> str:
    words = shlex.split(command)
    asks = words[1] in ("move", "restore", "remove", "undeploy") and "--yes" not in words
    return f"{command} --yes" if asks else command
