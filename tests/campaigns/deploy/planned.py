"""A server, a worker and a private registry, where each deployment is compared with its plan."""

from __future__ import annotations

import base64
import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from tests.lab.clusters import cluster
from tests.lab.rig import images, releases
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.standins import docker_client, registry
from tests.lab.standins.laptop import Laptop

PRIVATE_IMAGE = f"{registry.ENDPOINT}/box:1"
OTHER_ACCOUNT = f"other-{registry.ACCOUNT}"
Json = dict[str, Any]


def merged(*parts: Mapping[str, Any]) -> Json:
    """Merge mappings key by key, and join lists."""
    whole: Json = {}
    for part in parts:
        for key, value in part.items():
            if isinstance(value, dict):
                whole[key] = merged(whole.get(key, {}), value)
            else:
                whole[key] = [*whole.get(key, ()), *value] if isinstance(value, list) else value
    return whole


def service(text: str = "", *more: str) -> Json:
    """A service that idles and stops at once, with these keys in YAML's flow style."""
    usual = f"image: '{cluster.BOX_IMAGE}', command: sleep 1d, stop_signal: KILL"
    quick = "deploy: {endpoint_mode: dnsrr}"  # the lab's kernel has no IPVS
    return merged(*(yaml.safe_load(f"{{{each}}}") for each in (usual, quick, text, *more)))


@dataclass
class Planned:
    """The stack NAME is in the file NAME.yaml on the laptop."""

    owner: volumes.Owner

    @property
    def laptop(self) -> Laptop:
        return self.owner.laptop

    @property
    def server(self) -> Machine:
        return self.owner["server1"]

    @property
    def earlier_laptop(self) -> Laptop:
        """The same laptop with the last release and Docker's client."""
        return replace(self.laptop, typed_before="PATH=$PWD/earlier:$PATH\n")

    def write(self, stack: str, services: Mapping[str, Json], top: str = "") -> None:
        content = {"services": dict(services), **yaml.safe_load(f"{{{top}}}")}
        (self.laptop.home / f"{stack}.yaml").write_text(yaml.safe_dump(content, sort_keys=False))

    def command(self, stack: str) -> str:
        return f"nodeagent deploy demo {stack}.yaml --name {stack}"

    def configure_docker(self, config: Json) -> None:
        Path(self.laptop.environment["DOCKER_CONFIG"], "config.json").write_text(json.dumps(config))

    def log_in(self, account: str = registry.ACCOUNT) -> None:
        login = {"auth": base64.b64encode(account.encode()).decode()}
        self.configure_docker({"auths": {registry.ENDPOINT: login}})

    def plan(self, stack: str) -> dict[str, Json]:
        """The entries of `--plan --json`, by the service's key."""
        self.laptop.must(f"{self.command(stack)} --plan --json > {stack}.json")
        entries = json.loads((self.laptop.home / f"{stack}.json").read_text())["services"]
        return {each["name"].removeprefix(f"{stack}_"): each for each in entries}

    def ask_engine(self, path: str) -> Any:
        return json.loads(
            self.server.sh(f"curl -sSf --unix-socket /run/docker.sock http://d{path}")
        )

    def services(self, stack: str) -> dict[str, Json]:
        named = {each["Spec"]["Name"]: each for each in self.ask_engine("/services")}
        own = [name for name in named if name.startswith(f"{stack}_")]
        return {name.removeprefix(f"{stack}_"): named[name] for name in own}

    def tasks(self, stack: str) -> dict[str, set[str]]:
        """The ids of the tasks that are meant to run, by the service's key."""
        tasks = [each for each in self.ask_engine("/tasks") if each["DesiredState"] == "running"]
        return {
            key: {task["ID"] for task in tasks if task["ServiceID"] == each["ID"]}
            for key, each in self.services(stack).items()
        }

    def deploy(self, stack: str) -> dict[str, Json]:
        """Deploy, and return the plan, which has to name exactly the tasks that restart."""
        before, plan = self.tasks(stack), self.plan(stack)
        self.laptop.must(self.command(stack))
        after, wrong = self.tasks(stack), {}
        for key in before.keys() & plan.keys():
            announced, ended = set(plan[key]["restarted_tasks"]), before[key] - after[key]
            # The Swarm chooses the tasks that it removes when it scales a service down.
            surplus = max(len(before[key]) - len(after[key]), 0)
            if not announced <= ended or len(ended - announced) > surplus:
                wrong[key] = f"{len(ended)} of {len(before[key])} tasks ended: {plan[key]}"
        assert not wrong, "\n".join(wrong.values())
        return plan

    def assert_unchanged(self, stack: str) -> None:
        """Nothing is planned but the jobs, and a deployment gives no other service a version."""
        plan = self.plan(stack)
        jobs = {key for key, each in plan.items() if each["action"] == "run"}

        def versions() -> dict[str, int]:
            services = self.services(stack).items()
            return {key: each["Version"] for key, each in services if key not in jobs}

        before = versions()
        assert [each for each in plan.values() if each["action"] not in ("unchanged", "run")] == []
        assert restarting(plan) == set()
        self.laptop.must(self.command(stack))
        assert versions() == before, (versions(), before)

    def refused(self, stack: str, *words: str) -> list[str]:
        """Check that the plan and the deployment refuse alike; return the printed commands."""
        label = f"label=com.docker.stack.namespace={stack}"
        listing = f"for kind in network config secret; do docker $kind ls -qf {label} | sort; done"
        before = self.services(stack), self.server.sh(listing)
        for option in ("--plan", ""):
            said = self.laptop.type(f"{self.command(stack)} {option}")
            assert said.endswith("exit 3"), said
            assert [each for each in words if each not in " ".join(said.split())] == []
        assert (self.services(stack), self.server.sh(listing)) == before
        return volumes.commands_in(said)

    def run_in(self, name: str, command: str) -> str:
        said = self.laptop.must(f"nodeagent exec demo {name} -- {command} 2>/dev/null")
        return said.removesuffix("exit 0").strip()

    def wait_running(self, stack: str) -> None:
        def is_running() -> bool | Waiting:
            said = self.server.sh(f"docker stack services --format '{{{{.Replicas}}}}' {stack}")
            is_full = re.compile(r"(\d+)/\1( \(max.*)?|.*\((\d+)/\3 completed\)").fullmatch
            states = {e.get("UpdateStatus", {}).get("State") for e in self.services(stack).values()}
            is_done = all(map(is_full, said.splitlines())) and "updating" not in states
            return is_done or Waiting(said)

        wait_until(is_running, 240, f"the stack {stack}", pause_s=1)

    def remove_stacks(self) -> None:
        self.server.sh("docker service ls -q | xargs -r docker service rm", timeout_s=240)


def restarting(plan: Mapping[str, Json]) -> set[str]:
    return {key for key, each in plan.items() if each["restarts"]}


def changes(entry: Json) -> list[str]:
    return [each["name"] for each in entry["changes"]]


@contextlib.contextmanager
def started(lab: Lab, home: Path, flavour: str) -> Iterator[Planned]:
    with volumes.owner(lab, home) as owner:
        for name in ("earlier", "docker", "registry"):
            (home / name).mkdir()
        (home / "earlier/nodeagent").symlink_to(releases.of(releases.LAST))
        docker_client.install(home / "earlier")
        docker_client.hide(home / "bin")
        settings = {"consul": cluster.cluster_file(lab)["consul"]}
        (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
        environment = {**owner.laptop.environment, "DOCKER_CONFIG": str(home / "docker")}
        owner.laptop.environment = environment
        with registry.started(lab, home / "registry") as authority:
            accounts = home / "registry/accounts"
            accounts.write_text(f"{accounts.read_text()}other-{accounts.read_text()}")
            registry.push(lab, images.box_archive(), PRIVATE_IMAGE)
            owner.rent(
                {"server1": 11, "worker1": 21},
                flavour=flavour,
                prepare=lambda machine: registry.trust(machine, authority),
            )
            owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
            yield Planned(owner)
