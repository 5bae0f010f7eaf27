"""Draws a tree of directories for two nodes from a seed, and the commands to run on it.

Each directory below `real` has one shape, and a few commands that test it. The seed chooses the
nodes, the spellings, the owners, further commands, and the order of all commands.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal

NODES = ("server1", "worker1")
PLAIN = "plain"  # nothing is in the way, so its commands have to succeed
#: What else is in a directory, and on which node. Three seeds in a row have all of them.
SHAPES = (
    ("stack", "target"),
    ("writer", "source"),
    ("mount", "source"),
    ("home", "source"),
    ("mount", "target"),
    ("stack", "source"),
    ("bind source", "source"),
    ("removed stack", "source"),
    ("home", "target"),
)
SEEDS_FOR_ALL_SHAPES = 3
SPELLINGS = ("real", "slashes", "linked parent", "bound parent", "link")

Shape = tuple[str, str]
Action = Literal["deploy", "move", "restore", "restore elsewhere", "undeploy", "undeploy --volumes"]
_FURTHER_ACTIONS: tuple[Action, ...] = (
    "deploy",
    "move",
    "restore",
    "restore elsewhere",
    "undeploy",
)


@dataclass(frozen=True)
class Step:
    action: Action
    stack: str
    directory: str  # its real path
    source: str = ""  # the spelling in the stack file, for `deploy`
    must_succeed: bool = False


@dataclass(frozen=True)
class Occupant:
    """A directory that belongs to no service, and may be inside the directory of a service."""

    kind: str
    node: str
    path: str


@dataclass
class Tree:
    """`real` has the directories; `linked` is a link to it, and `bound` a bind mount of it."""

    seed: int
    scripts: dict[str, list[str]] = field(default_factory=dict)  # that build it, by the node
    first_nodes: dict[str, str] = field(default_factory=dict)  # by the real path
    occupants: list[Occupant] = field(default_factory=list)
    deployments: list[Step] = field(default_factory=list)  # before the backup
    steps: list[Step] = field(default_factory=list)
    removals: list[Step] = field(default_factory=list)  # they back up the other trees too

    @property
    def top(self) -> str:
        return f"/srv/tree{self.seed}"

    @property
    def prefix(self) -> str:
        """That of its stacks and its users."""
        return f"t{self.seed}-"


def other_node(node: str) -> str:
    return NODES[1 - NODES.index(node)]


def draw(seed: int, only: Collection[Shape] = ()) -> Tree:
    """Return a seed's tree. With `only`, the commands for other shapes are left out."""
    tree, chance = Tree(seed), random.Random(seed)
    for node in NODES:
        link_target = chance.choice(["real", f"{tree.top}/real"])
        tree.scripts[node] = [
            f"mkdir -p {tree.top}/real {tree.top}/bound; cd {tree.top}",
            f"ln -s {link_target} linked; mount --bind real bound",
        ]
    shapes = [(PLAIN, "source"), *SHAPES[seed % SEEDS_FOR_ALL_SHAPES :: SEEDS_FOR_ALL_SHAPES]]
    chance.shuffle(shapes)
    # Each name begins with the previous one, although no directory is inside another.
    areas = [_Area(tree, chance, "d" * (n + 1), shape) for n, shape in enumerate(shapes)]
    for area in areas:
        area.draw()
    for steps, stories in (
        (tree.deployments, [area.deployments for area in areas]),
        (tree.steps, [area.steps for area in areas]),
        (tree.removals, [area.removals for area in areas]),
    ):
        turns = [n for n, story in enumerate(stories) for _ in story]
        chance.shuffle(turns)
        steps += [stories[n].pop(0) for n in turns if not only or areas[n].shape in only]
    return tree


@dataclass
class _Area:
    """Adds one directory to a tree, and draws its commands."""

    tree: Tree
    chance: random.Random
    name: str
    shape: Shape
    deployments: list[Step] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    removals: list[Step] = field(default_factory=list)
    directories: dict[str, str] = field(default_factory=dict)  # by the stack

    @property
    def path(self) -> str:
        return f"{self.tree.top}/real/{self.name}"

    @property
    def stack(self) -> str:
        return f"{self.tree.prefix}{self.name}"

    def draw(self) -> None:
        kind, side = self.shape
        source = self.chance.choice(NODES)
        node = source if side == "source" else other_node(source)
        first, second = self.chance.sample(SPELLINGS, 2)
        self._add_stack(self.stack, self.path, source, first)
        if kind == PLAIN:
            self._draw_plain(source, second)
        elif kind == "writer":
            self.directories[f"{self.stack}-too"] = self.path
            self.steps += [self._deployment(f"{self.stack}-too", each) for each in SPELLINGS]
        else:
            self._occupy(kind, node, second)
            self.steps.append(self._step(self._endangering_action(), self.stack))
        stack = self.chance.choice(sorted(self.directories))
        action = self.chance.choice(_FURTHER_ACTIONS)
        if action == "deploy":
            self.steps.append(self._deployment(stack, self.chance.choice(SPELLINGS)))
        else:
            self.steps.append(self._step(action, stack))

    def _endangering_action(self) -> Action:
        kind, side = self.shape
        if side == "target":
            return "move"
        return "restore" if kind == "mount" else self.chance.choice(("move", "restore"))

    def _draw_plain(self, node: str, spelling: str) -> None:
        if self.chance.random() < 0.5:
            self._fill(other_node(node), self.path)  # unused files, which a move sets aside
        self.steps += [
            self._step("move", self.stack, must_succeed=True),
            self._step("restore", self.stack, must_succeed=True),
            self._deployment(self.stack, spelling, must_succeed=True),
        ]
        self.chance.shuffle(self.steps)
        self.removals.append(self._step("undeploy --volumes", self.stack))

    def _occupy(self, kind: str, node: str, spelling: str) -> None:
        inner = f"{self.path}/{self.chance.choice(['inner', 'deep/inner'])}"
        script, outside = self.tree.scripts[node], f"{self.tree.top}/outside-{self.name}"
        if kind.endswith("stack"):
            self._add_stack(f"{self.stack}-in", inner, node, spelling)
            self.chance.shuffle(self.deployments)
            if kind == "removed stack":
                self.steps.append(self._step("undeploy", f"{self.stack}-in", must_succeed=True))
            return
        script.append(f"mkdir -p {inner} {outside}")
        if kind == "mount":
            script.append(f"mount {self.chance.choice(['-t tmpfs', '--bind'])} {outside} {inner}")
        self._fill(node, inner)
        if kind == "bind source":
            script.append(f"mount --bind {inner} {outside}")
        elif kind == "home":
            home = self._spell(inner, self.chance.choice(["real", "linked parent"]))
            script.append(f"useradd -M -d {home} {self.stack}; chown -R {self.stack}: {inner}")
        self.tree.occupants.append(Occupant(kind, node, inner))

    def _add_stack(self, stack: str, path: str, node: str, spelling: str) -> None:
        self._fill(node, path)
        for each in NODES:
            self.tree.scripts[each].append(f"ln -s {path} {self._spell(path, 'link')}")
        self.directories[stack], self.tree.first_nodes[path] = path, node
        self.deployments.append(self._deployment(stack, spelling, must_succeed=True))

    def _fill(self, node: str, path: str) -> None:
        """No two files have the same text."""
        owner = self.chance.choice(["0:0", "1234:5678"])
        mode = self.chance.choice(["755", "750", "2770"])
        self.tree.scripts[node] += [
            f"mkdir -p {path}/sub",
            *(f"echo {node} {path}/{name} >{path}/{name}" for name in ("file", "sub/file")),
            f"chown {owner} {path} {path}/sub {path}/file; chmod {mode} {path}",
        ]

    def _spell(self, path: str, spelling: str) -> str:
        top = self.tree.top
        rest = path.removeprefix(f"{top}/real/")
        return {
            "real": path,
            "slashes": f"{top}//real/{rest}/",
            "linked parent": f"{top}/linked/{rest}",
            "bound parent": f"{top}/bound/{rest}",
            "link": f"{top}/link-{rest.replace('/', '-')}",
        }[spelling]

    def _deployment(self, stack: str, spelling: str, *, must_succeed: bool = False) -> Step:
        path = self.directories[stack]
        return Step("deploy", stack, path, self._spell(path, spelling), must_succeed)

    def _step(self, action: Action, stack: str, *, must_succeed: bool = False) -> Step:
        return Step(action, stack, self.directories[stack], must_succeed=must_succeed)
