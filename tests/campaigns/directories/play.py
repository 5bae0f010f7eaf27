"""Builds the trees of some seeds on one cluster, runs their commands, and collects the harm."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from tests.campaigns.directories import harm, trees
from tests.campaigns.directories.harm import Contents, Harm, Survey
from tests.campaigns.directories.trees import Occupant, Shape, Step, Tree
from tests.lab.rig.host import wait_until
from tests.lab.scenarios.bind_mounts import Stack, in_parallel
from tests.lab.scenarios.volumes import Owner

MAX_SHOWN = 5  # of the harm that one command has done


def play(owner: Owner, seeds: Iterable[int], only: Collection[Shape] = ()) -> list[Play]:
    """The trees are played at the same time, and share one backup."""
    plays = [Play(owner, trees.draw(seed, only)) for seed in seeds]
    in_parallel(Play.build, plays)
    in_parallel(lambda each: each.run(each.tree.deployments), plays)
    owner.laptop.must("nodeagent backup demo --now")
    in_parallel(Play.note_backup, plays)
    in_parallel(lambda each: each.run(each.tree.steps), plays)
    in_parallel(lambda each: each.run(each.tree.removals), plays)
    return plays


class Play:
    """The commands of one tree. Once a directory is harmed, its further commands are skipped."""

    def __init__(self, owner: Owner, tree: Tree) -> None:
        self.owner, self.tree = owner, tree
        self.harm: list[Harm] = []
        self.succeeded: set[str] = set()  # actions
        self._log = [f"seed {tree.seed}"]
        self._nodes = dict(tree.first_nodes)  # that have the live copy, by the real path
        self._backups: dict[str, list[Contents]] = defaultdict(list)  # by the real path
        self._running: set[str] = set()  # stacks
        self._backed_up: set[str] = set()  # stacks
        self._harmed: set[str] = set()  # directories

    def __str__(self) -> str:
        return "\n".join(self._log)

    def build(self) -> None:
        for node, lines in self.tree.scripts.items():
            self.owner[node].sh("\n".join(lines))

    def note_backup(self) -> None:
        survey = self._survey()
        self._backed_up = set(self._running)
        for directory, node in self._nodes.items():
            self._backups[directory].append(survey.contents(node, directory))

    def run(self, steps: Iterable[Step]) -> None:
        for step in filter(self._is_possible, steps):
            if found := self._run_step(step):
                self.harm += found
                self._harmed.add(step.directory)
                self._log += [f"  HARM, {kind}: {detail}" for kind, detail in found[:MAX_SHOWN]]

    def _is_possible(self, step: Step) -> bool:
        if any(f"{step.directory}/".startswith(f"{each}/") for each in self._harmed):
            return False
        if step.action == "deploy" or step.stack in self._running:
            return True
        return step.action == "restore" and step.stack in self._backed_up

    def _run_step(self, step: Step) -> list[Harm]:
        source = self._nodes[step.directory]
        changes_node = step.action in ("move", "restore elsewhere")
        target = trees.other_node(source) if changes_node else source
        row = f"{step.directory}/row{len(self._log)}"
        self.owner[source].sh(f"echo {row} >{row}")  # which no backup has

        before = self._survey()
        command = self._command(step, target)
        said = self.owner.laptop.type(command)
        code = int(said.rpartition("exit ")[2])
        self._log.append(f"{command}  # {step.source or step.directory}, {source}: exit {code}")
        if code == 0:
            self._wait_released(step.stack)
        after = self._survey()
        self._running = {each.stack for each in after.containers}

        if code != 0:
            return [*self._judge_refusal(step, said, before, after)]
        self.succeeded.add(step.action)
        self._nodes[step.directory] = target
        if step.action == "move":
            self._backups[step.directory].append(before.contents(source, step.directory))
        return [*self._judge_success(step, source, before, after)]

    def _command(self, step: Step, node: str) -> str:
        stack = Stack(self.owner, step.stack, step.source)
        if step.action == "deploy":
            return f"{stack.write(self.owner[node])} --timeout 180"
        words = {
            "move": f"move demo {stack.service} {node}",
            "restore": f"restore demo {stack.name}",
            "restore elsewhere": f"restore demo {stack.name} --node {node}",
            "undeploy": f"undeploy demo {stack.name}",
            "undeploy --volumes": f"undeploy demo {stack.name} --volumes",
        }
        return f"nodeagent {words[step.action]} --yes"

    def _judge_refusal(
        self, step: Step, said: str, before: Survey, after: Survey
    ) -> Iterator[Harm]:
        if step.must_succeed or not said.endswith("exit 3"):
            yield Harm("failed command", said)
        if after != before:
            yield Harm("change by a refused command", said)
            yield from harm.changed_files(before, after, "", (), self._occupants(step))

    def _judge_success(
        self, step: Step, source: str, before: Survey, after: Survey
    ) -> Iterator[Harm]:
        directory, target = step.directory, self._nodes[step.directory]
        replaces = step.action.startswith(("move", "restore"))
        replaced = [(source, directory), (target, directory)] if replaces else []
        yield from harm.second_writers(after)
        yield from harm.changed_files(before, after, step.stack, replaced, self._occupants(step))
        yield from harm.deleted_files(before, after)
        if step.action.startswith("undeploy"):
            if after.of_stack(step.stack):
                yield Harm("failed command", f"{step.stack} still runs")
            return
        allowed = [before.contents(source, directory)]
        if step.action.startswith("restore"):
            # A removed stack comes back on its directory, which is newer than the backups.
            allowed = self._backups[directory] + ([] if before.of_stack(step.stack) else allowed)
        yield from harm.wrong_data(after, step.stack, target, directory, allowed)

    def _occupants(self, step: Step) -> list[Occupant]:
        """The directories of other stacks count even if those stacks have been removed."""
        inner = [path for path in self._nodes if path.startswith(f"{step.directory}/")]
        return self.tree.occupants + [Occupant("stack", self._nodes[path], path) for path in inner]

    def _wait_released(self, stack: str) -> None:
        """The servers update a service a few seconds after its move or its restore."""
        server, inspect = self.owner["server1"], f"docker service inspect {stack}_app || :"
        wait_until(lambda: "nodeagent.volumes" not in server.sh(inspect), 120, f"{stack}'s release")

    def _survey(self) -> Survey:
        return Survey.take(self.owner.machines.values(), self.tree.top, self.tree.prefix)
