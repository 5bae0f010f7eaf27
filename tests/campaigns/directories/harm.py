"""Compares the files of two nodes before and after a command, and says what it has harmed.

This uses only what the kernel reports, and none of the program's code or records.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.campaigns.directories.trees import Occupant
from tests.lab.clusters import cluster
from tests.lab.rig.lab import Machine

LIST_FILES = (cluster.IN_MACHINE / "list_files.py").read_text("utf-8")


class File(NamedTuple):
    """A file or a directory. Its `inode` includes the node and the device."""

    inode: tuple[str, int, int]
    owner: tuple[int, int]
    mode: int
    text: str


class Harm(NamedTuple):
    kind: str
    detail: str


Files = Mapping[str, File]  # by the path
Contents = Mapping[str, tuple[object, ...]]  # what a copy has in common with its original


@dataclass(frozen=True)
class Container:
    id: str
    stack: str
    node: str
    files: Files  # at /data and below it


@dataclass(frozen=True)
class Survey:
    """Every path of a tree, in each of its spellings, on the nodes and in the containers."""

    files: Mapping[str, Files]  # by the node
    containers: Sequence[Container]

    @classmethod
    def take(cls, machines: Iterable[Machine], top: str, prefix: str) -> Survey:
        files, containers = {}, []
        for machine in machines:
            node = machine.name
            listed = json.loads(machine.run("python3", "-Ic", LIST_FILES, top, prefix).stdout)
            files[node] = _parse(node, listed["files"])
            for each in listed["containers"]:
                inside = _parse(node, each["files"])
                containers.append(Container(each["id"], each["stack"], node, inside))
        return cls(files, sorted(containers, key=lambda each: each.id))

    def of_stack(self, stack: str) -> list[Container]:
        return [each for each in self.containers if each.stack == stack]

    def below(self, node: str, directory: str) -> Files:
        """A directory and all that is in it, under the paths that its container would use."""
        return {
            "/data" + path.removeprefix(directory): file
            for path, file in self.files[node].items()
            if f"{path}/".startswith(f"{directory}/")
        }

    def inodes(self, node: str, directory: str) -> set[object]:
        return {file.inode for file in self.below(node, directory).values()}

    def contents(self, node: str, directory: str) -> Contents:
        return {path: file[1:] for path, file in self.below(node, directory).items()}

    def views(self, without_stack: str) -> dict[str, Files]:
        """What each node sees, and each container except those of one stack."""
        others = [each for each in self.containers if each.stack != without_stack]
        return {**self.files, **{f"{c.stack} ({c.id[:12]})": c.files for c in others}}


def changed_files(
    before: Survey,
    after: Survey,
    stack: str,
    replaced: Collection[tuple[str, str]],
    occupants: Iterable[Occupant],
) -> Iterator[Harm]:
    """Yield each path that no longer leads to the same file, unless the command has named it.

    A command names the containers of its stack. It also names the files in the directories that it
    has `replaced`, each given with its node, except the files of their `occupants`.
    """
    named = {inode for place in replaced for inode in before.inodes(*place)}
    kinds = {inode: o.kind for o in occupants for inode in before.inodes(o.node, o.path)}
    views = after.views(stack)
    for viewer, files in before.views(stack).items():
        for path, file in files.items():
            found = views.get(viewer, {}).get(path)
            if found != file and (file.inode in kinds or file.inode not in named):
                kind = kinds.get(file.inode, "bystander")
                yield Harm(f"files of a {kind}", f"{viewer}: {path} was {file}, and is {found}")


def deleted_files(before: Survey, after: Survey) -> Iterator[Harm]:
    """Even a named file has to stay on its node, in a directory that was set aside."""
    for node, files in before.files.items():
        kept = {file.text for file in after.files[node].values()}
        for path in (path for path, file in files.items() if file.text not in kept):
            yield Harm("deleted file", f"{node}: {path}")


def second_writers(survey: Survey) -> Iterator[Harm]:
    writers: dict[object, Container] = {}
    for container in survey.containers:
        first = writers.setdefault(container.files["/data"].inode, container)
        if first is not container:
            yield Harm("two writers", f"{first.stack} and {container.stack} on {first.node}")


def wrong_data(
    survey: Survey, stack: str, node: str, directory: str, allowed: Sequence[Contents]
) -> Iterator[Harm]:
    """Check that a stack runs on this very directory, and that it has one of these contents."""
    seen = [each.files for each in survey.of_stack(stack)]
    if seen != [survey.below(node, directory)]:
        yield Harm("wrong data", f"{stack} does not run on {node}:{directory}, and sees {seen}")
    elif (contents := survey.contents(node, directory)) not in allowed:
        yield Harm("wrong data", f"{stack} has {contents}, and none of {allowed}")


def _parse(node: str, listed: Mapping[str, Any]) -> Files:
    return {
        path: File((node, device, inode), (user, group), mode, text)
        for path, (device, inode, user, group, mode, text) in listed.items()
    }
