"""The steps of a sequence, and how one sequence is played on both sides."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import yaml

from tests.campaigns.compose_behaviour.sides import SERVE, TIMEOUT_S, Project, Sides, View
from tests.campaigns.deploy.planned import merged
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until

AGREEMENT_S = 90  # for tasks to start, and for their names to reach the other nodes
#: Stands for the stack's name in files and scripts, so that no two stacks share a path.
STACK = "STACK"
#: A seccomp profile that lies beside each file.
PROFILE = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["symlink", "symlinkat"], "action": "SCMP_ACT_ERRNO"}],
}
Json = dict[str, Any]


def file(top: str = "", **services: str) -> Json:
    """A Compose file from keys in YAML's flow style. `Play` adds what all services have."""
    parsed = {name: yaml.safe_load(f"{{{text}}}") for name, text in services.items()}
    return {"services": parsed, **yaml.safe_load(f"{{{top}}}")}


# -- What a refusal tells the user to do


@dataclass(frozen=True)
class Run:
    """Run the printed command that has these words, and then the deployment if that was none."""

    words: str


@dataclass(frozen=True)
class Edit:
    """Edit the file as the refusal says, which has to contain all of `advice`, and deploy again.

    Compose keeps the file that was refused, unless the edit is meant to change what it does.
    """

    advice: Sequence[str]
    to: Json
    changes_meaning: bool = False


@dataclass(frozen=True)
class Impossible:
    """No file makes a Swarm do this. The refusal has these words, and the sequence ends."""

    words: str


# -- Steps


@dataclass(frozen=True)
class Deploy:
    """Deploy a file, or else the last one. A variable changes each time, so all tasks restart."""

    file: Json | None = None
    override: Json | None = None
    fix: Run | Edit | Impossible | None = None  # without one, it must not be refused


@dataclass(frozen=True)
class Rollback:
    """Return to the first release. Compose gets the first file again."""

    fix: Run | None = None


@dataclass(frozen=True)
class Prepare:
    """Run a script on these nodes, and on Compose's machine unless it leaves a stale copy."""

    nodes: str
    script: str
    is_stale: bool = False


WRITE, KILL, LOSE_NODE = "write", "kill", "lose a node"
Step = Deploy | Rollback | Prepare | str


@dataclass(frozen=True)
class Case:
    steps: Sequence[Step]
    paths: str = "/data"  # the directories that each service writes to and lists, if it has them
    probe: str = ""  # a further command, whose output is compared
    #: Lines that Compose's services must show in the end. They prove that the case tests something.
    shows: Sequence[str] = ()


@dataclass
class Play:
    """One case on both sides. After each step, all services must see the same on both."""

    sides: Sides
    stack: str
    case: Case
    log: list[str] = field(default_factory=list)
    done: int = 0  # steps
    files: list[list[Json]] = field(default_factory=list)  # of each deployment, for the cluster
    for_compose: list[list[Json]] = field(default_factory=list)
    view: View = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.compose = Project(self.stack, [self.sides.single], is_swarm=False)
        self.swarm = Project(self.stack, self.sides.nodes, is_swarm=True)

    @property
    def is_over(self) -> bool:
        return self.done == len(self.case.steps)

    def advance(self) -> None:
        """Play the next step, and all others up to the loss of a node, which the caller causes."""
        while True:
            step = self.case.steps[self.done]
            self.log.append(f"== step {self.done + 1}: {step}")
            self._take(step)
            self.done += 1
            if self.is_over or self.case.steps[self.done] == LOSE_NODE:
                break
        if self.is_over:
            lines = [line for views in self.view.values() for view in views for line in view]
            assert [each for each in self.case.shows if each not in lines] == [], self.view

    def _take(self, step: Step) -> None:
        if isinstance(step, Prepare):
            machines = [self.sides.owner[name] for name in step.nodes.split()]
            if not step.is_stale:
                machines.append(self.sides.single)
            cluster.on_all(machines, step.script.replace(STACK, self.stack))
            return
        before = self.view
        if isinstance(step, Deploy):
            self._deploy(step)
            if isinstance(step.fix, Impossible):
                self.view = wait_until(self._view_in_compose, AGREEMENT_S, "Compose's services")
                return
        elif isinstance(step, Rollback):
            self._roll_back(step)
        elif step == WRITE:
            for project in (self.compose, self.swarm):
                project.write(f"step{self.done + 1}", self._global_services)
        elif step == KILL:
            for project in (self.compose, self.swarm):
                project.kill()
        self.view = wait_until(self._common_view, AGREEMENT_S, "both sides to agree", pause_s=2)
        assert step != WRITE or self.view != before, "nothing was written"

    # -- Observing

    @property
    def _services(self) -> Json:
        return dict(merged(*self.for_compose[-1])["services"])

    @property
    def _global_services(self) -> list[str]:
        modes = {name: each["deploy"].get("mode") for name, each in self._services.items()}
        return [name for name, mode in modes.items() if mode == "global"]

    def _view_in_compose(self) -> View | Waiting:
        view = self.compose.view(self._global_services)
        counts = {name: each["deploy"].get("replicas", 1) for name, each in self._services.items()}
        is_whole = {name: len(views) for name, views in view.items()} == counts
        return view if is_whole else Waiting(f"Compose runs only {view}")

    def _common_view(self) -> View | Waiting:
        expected = self._view_in_compose()
        if isinstance(expected, Waiting):
            return expected
        found = self.swarm.view(self._global_services)
        return expected if found == expected else Waiting(f"\nCompose: {expected}\ndeploy: {found}")

    # -- Deploying

    def _deploy(self, step: Deploy) -> None:
        if step.file is None:
            files, for_compose = self.files[-1], self.for_compose[-1]
        else:
            files = [self._completed(step.file), *([step.override] if step.override else [])]
            for_compose = files
        self._write_files(files)
        names = " ".join(f"{self.stack}/{name}" for name in self._texts(files) if "yaml" in name)
        command = f"nodeagent deploy demo {names} --timeout {TIMEOUT_S}"
        if isinstance(step.fix, Edit):
            said = " ".join(self._refused(command).split())
            for words in step.fix.advice:
                assert words.replace(STACK, self.stack) in said, f"the advice lacks {words}"
            files = [self._completed(step.fix.to)]
            for_compose = files if step.fix.changes_meaning else for_compose
            self._write_files(files)
            self._must(command)
        elif isinstance(step.fix, Impossible):
            assert step.fix.words in " ".join(self._refused(command).split())
        else:
            self._run(command, step.fix)
        self._up(for_compose)
        self.files.append(files)

    def _roll_back(self, step: Rollback) -> None:
        self._run(f"nodeagent rollback demo {self.stack} --to 1 --yes", step.fix)
        self._up(self.for_compose[0])
        self.files.append(self.files[0])

    def _run(self, command: str, fix: Run | None) -> None:
        if fix is None:
            self._must(command)
            return
        printed = re.findall(r"^ +(\S.*)$", self._refused(command), re.MULTILINE)
        [chosen] = [each for each in printed if fix.words in each]
        self._must(chosen)
        if chosen.split()[:2] != command.split()[:2]:
            self._must(command)

    def _up(self, files: list[Json]) -> None:
        texts = self._texts(files)
        self.sides.put(self.stack, texts)
        options = [f"--file={name}" for name in texts if "yaml" in name]
        self.sides.compose(self.stack, *options, "up", "--detach")
        self.for_compose.append(files)

    def _type(self, command: str) -> str:
        said = self.sides.owner.laptop.type(command)
        self.log.append(f"$ {command}\n{said}")
        return said

    def _must(self, command: str) -> None:
        assert self._type(command).endswith("exit 0"), "the command has failed"

    def _refused(self, command: str) -> str:
        before = self.sides.state_of(self.stack)
        said = self._type(command)
        assert said.endswith(("exit 3", "exit 78")), "the command was not refused"
        assert self.sides.state_of(self.stack) == before, "the refusal has changed something"
        return said

    # -- Files

    def _completed(self, content: Json) -> Json:
        """The file with all that its services need to be observed."""
        services = {}
        for name, own in content["services"].items():
            environment = {
                "NAME": name,
                "PATHS": self.case.paths,
                "PEERS": " ".join(peer for peer in content["services"] if peer != name),
                "OUTSIDE": f"{self.sides.owner.lab.url}/",
                "PROBE": self.case.probe.replace("$", "$$"),
            }
            usual = {
                "image": cluster.BOX_IMAGE,
                "command": ["sh", "-c", own.get("x-first", "") + SERVE],
                "stop_signal": "KILL",
                "environment": environment,
                # The lab's kernel has no IPVS.
                "deploy": {"endpoint_mode": "dnsrr"},
            }
            restarts = {"deploy": {"restart_policy": {"condition": "any", "delay": "1s"}}}
            services[name] = merged(usual, restarts, own)
        return {"name": STACK, **content, "services": services}

    def _texts(self, files: Sequence[Json]) -> Mapping[str, str]:
        changed = {name: {"environment": {"STEP": self.done}} for name in files[0]["services"]}
        contents = [merged(files[0], {"services": changed}), *files[1:]]
        texts = {"profile.json": json.dumps(PROFILE)}
        for name, content in zip(("compose.yaml", "override.yaml"), contents, strict=False):
            texts[name] = yaml.safe_dump(content, sort_keys=False).replace(STACK, self.stack)
        return texts

    def _write_files(self, files: Sequence[Json]) -> None:
        directory = self.sides.owner.laptop.home / self.stack
        directory.mkdir(exist_ok=True)
        for name, text in self._texts(files).items():
            (directory / name).write_text(text)
