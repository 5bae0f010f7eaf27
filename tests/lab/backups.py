"""What the tests of backups share: a stack to lose, and machines that come in place of others."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nodeagent.spec import secrets
from tests.lab import cluster, images
from tests.lab.host import LabError, Waiting, wait_until
from tests.lab.lab import Lab, Machine

#: Without ingress and addresses of services, for the box's kernel may lack IPVS.
STACK = f"""
version: "3.8"
x-box: &box
  image: {cluster.BOX_IMAGE}
  command: [sh, -c, "mkdir -p /www; cat /run/secrets/word /motto >/www/all; httpd -f -h /www"]
  networks: [inner]
  secrets: [word]
  configs: [motto]
  stop_signal: SIGKILL
services:
  web:
    <<: *box
    deploy: {{mode: global, endpoint_mode: dnsrr}}
  db:
    <<: *box
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.labels.disk==fast]}}}}
networks:
  inner: {{driver: overlay}}
secrets:
  word: {{file: /root/word}}
configs:
  motto: {{file: /root/motto}}
"""
SERVED = "hush\nbe back"  # the secret and the config


@dataclass
class Site:
    """The machines that are there now, by name."""

    lab: Lab
    directory: Path  # the owner's
    flavour: str = "trixie"
    keys: dict[str, Any] = field(default_factory=dict)  # of the cluster file
    machines: dict[str, Machine] = field(default_factory=dict)

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def user_data(self, places: Mapping[str, str], *options: str) -> str:
        """Have the program write it for these machines; return what it says on stderr."""
        servers = cluster.servers_of(places)
        file = cluster.cluster_file(self.lab, join=servers, servers=len(servers), **self.keys)
        (self.directory / "cluster.yaml").write_text(json.dumps(file), "utf-8")
        keys = self.directory / "secrets.json"
        if not keys.exists():
            keys.touch(0o600)
            keys.write_text(secrets.dump(cluster.server_secrets()).reveal(), "utf-8")
        command = [sys.executable, str(cluster.release()), "user-data", "cluster.yaml", *options]
        said = subprocess.run(command, cwd=self.directory, capture_output=True, text=True)
        assert said.returncode == 0, said.stderr
        return said.stderr

    def make(self, places: Mapping[str, str]) -> list[Machine]:
        """Make machines from the last user-data, and leave them off."""
        made = []
        for name, address in places.items():
            role = "server" if name.startswith("server") else "worker"
            user_data = (self.directory / f"{role}.yaml").read_text("utf-8")
            made.append(
                self.lab.machine(name, flavour=self.flavour, address=address, user_data=user_data)
            )
            self.machines[name] = made[-1]
        return made

    def begin(self, places: Mapping[str, str]) -> None:
        """Make a new cluster."""
        self.user_data(places)
        self.boot(self.make(places))
        cluster.wait_ready(self.machines.values(), 400)

    def to_restore(self, backup: Path, places: Mapping[str, str]) -> list[Machine]:
        """Make machines that bring the cluster back, and leave them off."""
        self.keys["restore"] = {"archive": self.lab.serve(backup, backup.name)}
        said = self.user_data(places, "--restore", str(backup))
        assert "backup of cluster demo, from 20" in said
        return self.make(places)

    def boot(self, machines: list[Machine]) -> None:
        for machine in machines:
            machine.boot()
        self.load_image(machines)

    def load_image(self, machines: Collection[Machine]) -> None:
        """Give each the stack's image, which owners have in a registry."""
        url = self.lab.serve(images.box_archive(), "box.tar")

        def load(machine: Machine) -> None:
            def is_loaded() -> bool | Waiting:
                if (
                    cluster.status(machine).get("steps", {}).get("engine", {}).get("state")
                    != "done"
                ):
                    return Waiting(cluster.status(machine).get("sentence"))
                with contextlib.suppress(LabError):
                    return bool(machine.sh(f"curl -sSf {url} | docker load", timeout_s=120))
                return Waiting("docker load fails")

            wait_until(is_loaded, 400, f"the image on {machine.name}")

        with ThreadPoolExecutor(len(machines)) as pool:
            list(pool.map(load, machines))

    def destroy(self, names: Iterable[str]) -> None:
        for name in list(names):
            machine = self.machines.pop(name)
            with contextlib.suppress(LabError):  # pytest shows it where a test fails
                print(
                    machine.sh(
                        "journalctl -o short-precise -u 'nodeagent*' -t nodeagent | tail -90"
                    )
                )
            machine.destroy()

    def take_away(self, server: Machine) -> Path:
        """Have a backup taken, and return a copy of it in the owner's directory."""
        path = server.sh("nodeagent backup --now", timeout_s=120).strip()
        copy = self.directory / Path(path).name
        copy.write_bytes(cluster.inside(server, path).read_bytes())
        return copy


@contextlib.contextmanager
def site(lab: Lab, directory: Path, flavour: str = "trixie", **keys: Any) -> Iterator[Site]:
    made = Site(lab, directory, flavour, keys)
    try:
        yield made
    finally:
        made.destroy(made.machines)


def deploy(server: Machine, db_on: str) -> None:
    server.write("/root/word", "hush\n")
    server.write("/root/motto", "be back\n")
    server.write("/root/stack.yaml", STACK)
    server.sh(f"docker node update --label-add disk=fast {db_on}")
    server.sh("docker stack deploy --resolve-image never -c /root/stack.yaml shop", timeout_s=60)


def container(machine: Machine, service: str) -> str:
    """The id of a service's container here, and since when it runs; "" for none."""
    inspect = "docker inspect -f '{{.Id}} {{.State.StartedAt}}'"
    script = f"docker ps -q --filter name=shop_{service}. | xargs -r {inspect}"
    return machine.sh(script, check=False).strip()


def wait_stack(machines: Iterable[Machine], db_on: str, timeout_s: float = 120) -> None:
    """Return when `db` runs there alone, and `web` on each node has its secret from it by name."""
    machines = list(machines)

    def is_running() -> bool | Waiting:
        with_db = [machine.name for machine in machines if container(machine, "db")]
        if with_db != [db_on]:
            return Waiting(f"db is on {with_db}")
        for machine in machines:
            web = container(machine, "web").partition(" ")[0]
            asked = f"docker exec {web} timeout 2 wget -qO- http://db/all 2>&1"
            answer = machine.sh(asked, check=False) if web else "no web"
            if answer.strip() != SERVED:
                return Waiting(f"{machine.name}: {answer}")
        return True

    wait_until(is_running, timeout_s, "the stack to run")


def labels(server: Machine) -> dict[str, dict[str, str]]:
    """The labels of the Swarm's nodes that have any, by their names."""
    nodes = json.loads(server.sh("docker node inspect $(docker node ls -q)"))
    pairs = [(node["Description"]["Hostname"], node["Spec"].get("Labels")) for node in nodes]
    return {name: given for name, given in pairs if given}


def wait_members(server: Machine, names: Iterable[str]) -> None:
    """Return when the Swarm and Consul know these nodes as ready, and no others."""
    expected = sorted(names)

    def is_so() -> bool | Waiting:
        in_swarm = server.sh("docker node ls --format '{{.Hostname}} {{.Status}}'", check=False)
        said = json.loads(server.sh("nodeagent status --cluster --json", check=False))
        in_consul = sorted(f"{node['name']} {node['state']}" for node in said["nodes"])
        is_swarm_so = sorted(in_swarm.splitlines()) == [f"{name} Ready" for name in expected]
        is_consul_so = in_consul == [f"{name} ready" for name in expected]
        return (is_swarm_so and is_consul_so) or Waiting(f"{in_swarm}{in_consul}")

    wait_until(is_so, 180, "the former nodes to be forgotten")


def wait_said(machine: Machine, command: str, words: str) -> None:
    def is_said() -> bool | Waiting:
        said = " ".join(machine.sh(command, check=False, timeout_s=60).split())
        return words in said or Waiting(said)

    wait_until(is_said, 120, f"`{command}` to say {words!r}")
