"""The two sides of the comparison: Compose on one machine, and a cluster of three.

A `Project` is one stack on one side. Both sides are written to, killed and observed in the same
way, through the containers that their Engines list.
"""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.lab.clusters import cluster
from tests.lab.rig import conda, images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.standins import docker_client

TIMEOUT_S = 240
NODES = {"server1": 11, "worker1": 21, "worker2": 22}
#: Both declare `VOLUME /app/data`. The second has a file of its own there.
EMPTY_IMAGE, FILLED_IMAGE = "nodeagent-lab/empty:1", "nodeagent-lab/filled:1"
#: Every service answers on port 80 with its name.
SERVE = "mkdir -p /www; echo $$NAME >/www/index.html; exec httpd -f -h /www"
_PLUGIN = "/usr/local/lib/docker/cli-plugins/docker-compose"
#: Prints what a container sees. Its environment has the directories and the names to look at.
_OBSERVE = """
fetch() { timeout 5 wget -qO- "$1" 2>/dev/null; }
fetch http://127.0.0.1/ >/dev/null || exit 1
for path in $PATHS; do find $path -type f -exec grep -H '' {} + | sed 's/^/file /'; done
for peer in $PEERS; do (answer=$(fetch http://$peer/) && echo "peer $peer: $answer") & done
(fetch $OUTSIDE >/dev/null && echo "peer outside") &
wait
eval "$PROBE"
true
"""
_WRITE = """
for path in $PATHS; do
    if [ -d $path ] && touch $path 2>/dev/null; then echo "$0" >"$path/$0"; fi
done
"""

#: By service, the lines that each of its containers prints.
View = dict[str, list[list[str]]]


@dataclass(frozen=True)
class Container:
    service: str
    machine: Machine
    id: str
    pid: int

    def sh(self, script: str, *arguments: str) -> str:
        command = ("docker", "exec", self.id, "sh", "-c", script, *arguments)
        return self.machine.run(*command, timeout_s=TIMEOUT_S).stdout


@dataclass(frozen=True)
class Project:
    name: str
    machines: Sequence[Machine]
    is_swarm: bool

    @property
    def _labels(self) -> tuple[str, str]:
        """The labels with a container's stack and its service."""
        if self.is_swarm:
            return "com.docker.stack.namespace", "com.docker.swarm.service.name"
        return "com.docker.compose.project", "com.docker.compose.service"

    def containers(self) -> list[Container]:
        of_stack, of_service = self._labels
        template = f'{{{{index .Config.Labels "{of_service}"}}}} {{{{.Id}}}} {{{{.State.Pid}}}}'
        listing = (
            f"docker ps -qf label={of_stack}={self.name} -f status=running"
            f" | xargs -r docker inspect -f '{template}'"
        )
        found = []
        for machine in self.machines:
            for line in machine.sh(listing, timeout_s=TIMEOUT_S).splitlines():
                service, id_, pid = line.split()
                service = service.removeprefix(f"{self.name}_")
                found.append(Container(service, machine, id_, int(pid)))
        return sorted(found, key=lambda each: each.service)

    def write(self, word: str, once: Sequence[str]) -> None:
        """Let each container write a file wherever it can; of the services in `once`, only one."""
        counts: dict[str, int] = {}
        for each in self.containers():
            number = counts[each.service] = counts.get(each.service, 0) + 1
            if number == 1 or each.service not in once:
                each.sh(_WRITE, f"{word}-{each.service}-{number}")

    def kill(self) -> None:
        """Kill each container's program as a crash does. Compose would obey `docker kill`."""
        killed = self.containers()
        for each in killed:
            each.machine.sh(f"kill -KILL {each.pid}")

        def are_gone() -> bool | Waiting:
            left = set(killed) & set(self.containers())
            return not left or Waiting(left)

        wait_until(are_gone, TIMEOUT_S, f"the containers of {self.name} to end")

    def view(self, once: Sequence[str]) -> View:
        """What each container sees. Equal views of a service in `once` count as one."""
        view: View = {}
        for each in self.containers():
            lines = sorted([*each.sh(_OBSERVE).splitlines(), *self._listed_services(each)])
            views = view.setdefault(each.service, [])
            if each.service not in once or lines not in views:
                views.append(lines)
        return {service: sorted(views) for service, views in view.items()}

    def _listed_services(self, container: Container) -> list[str]:
        """The stack's services, as a proxy finds them through Docker's socket if it has that."""
        socket = f"/proc/{container.pid}/root/var/run/docker.sock"
        path = "services" if self.is_swarm else "containers/json"
        ask = f"test ! -S {socket} || curl -sS --unix-socket {socket} http://engine/{path}"
        answer = json.loads(container.machine.sh(ask, timeout_s=TIMEOUT_S) or "[]")
        if isinstance(answer, dict):
            return [f"engine: {answer['message']}"]
        of_stack, of_service = self._labels
        names = []
        for each in answer:
            spec = each.get("Spec", each)
            if spec["Labels"].get(of_stack) == self.name:
                name = spec["Name"] if self.is_swarm else spec["Labels"][of_service]
                names.append(f"engine lists {name.removeprefix(f'{self.name}_')}")
        return names


@dataclass(frozen=True)
class Sides:
    owner: volumes.Owner
    single: Machine  # the one with Compose

    @property
    def nodes(self) -> list[Machine]:
        return [self.owner[name] for name in NODES]

    def put(self, stack: str, files: Mapping[str, str]) -> None:
        """Write the files of a project for Compose."""
        for name, text in files.items():
            self.single.write(f"/root/{stack}/{name}", text)

    def compose(self, stack: str, *words: str) -> None:
        command = f"cd /root/{stack}; docker compose {shlex.join(words)}"
        self.single.sh(command, timeout_s=TIMEOUT_S)

    def state_of(self, stack: str) -> list[str]:
        """All that a deployment of this stack could change in the cluster."""
        label = f"label=com.docker.stack.namespace={stack}"
        script = f"""
        docker ps -qf {label}
        docker volume ls -qf name=^{stack}_ | sort
        find /srv/{stack} /run/{stack} 2>/dev/null | sort
        """
        of_swarm = f"""
        for kind in network config secret; do docker $kind ls -qf {label} | sort; done
        docker service ls -qf {label} | xargs -r docker service inspect -f '{{{{json .Spec}}}}'
        """
        swarm = self.owner["server1"].sh(of_swarm, timeout_s=TIMEOUT_S)
        return [swarm, *cluster.on_all(self.nodes, script)]

    def remove(self, stack: str) -> None:
        """Free the addresses and the processors for the other stacks."""
        self.single.sh(f"docker compose -p {stack} down", timeout_s=TIMEOUT_S, check=False)
        self.owner["server1"].sh(f"docker stack rm {stack}", timeout_s=TIMEOUT_S, check=False)

    def lose_and_return(self) -> None:
        """Cut the power of Compose's machine and of both workers, until the Swarm has reacted.

        Every task that may leave its worker is then on the server.
        """
        server, *workers = self.nodes
        for machine in (self.single, *workers):
            machine.sh("sync", timeout_s=TIMEOUT_S)
            machine.kill()

        def has_reacted() -> bool | Waiting:
            names = " ".join(each.name for each in workers)
            left = server.sh(f"docker node ps -qf desired-state=running {names}")
            states = server.sh(f"docker node inspect -f {{{{.Status.State}}}} {names}").split()
            return (set(states) == {"down"} and not left) or Waiting(f"{states} {left}")

        wait_until(has_reacted, TIMEOUT_S, "the Swarm to give up the workers' tasks", pause_s=1)
        for machine in (self.single, *workers):
            machine.boot()
        for machine in (self.single, *workers):
            machine.wait_booted(TIMEOUT_S)
        cluster.wait_ready(workers)


@contextlib.contextmanager
def started(lab: Lab, home: Path) -> Iterator[Sides]:
    with volumes.owner(lab, home) as owner:
        docker_client.hide(home / "bin")
        owner.rent({**NODES, "single": 31})
        listed = (home / "machines.txt").read_text().splitlines(keepends=True)
        (home / "machines.txt").write_text("".join(listed[: len(NODES)]))
        single = owner["single"]
        download = f"curl -sSf --create-dirs -o {_PLUGIN} {lab.serve(conda.compose())}"
        single.sh(f"{download}; chmod +x {_PLUGIN}", timeout_s=TIMEOUT_S)
        for image, texts in ((EMPTY_IMAGE, {}), (FILLED_IMAGE, {"theme": "the image's own\n"})):
            url = lab.serve(_image_with_volume(home, image, texts))
            cluster.on_all(list(owner.machines.values()), f"curl -sSf {url} | docker load")
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open --servers server1")
        yield Sides(owner, single)


def _image_with_volume(home: Path, image: str, texts: Mapping[str, str]) -> Path:
    top = home / "images" / Path(image).name.replace(":", "-")
    (top / "app/data").mkdir(parents=True)
    for name, text in texts.items():
        (top / "app/data" / name).write_text(text)
    archive = top.with_suffix(".tar")
    images.write_box_with(archive, image, top, {"Volumes": {"/app/data": {}}})
    return archive
