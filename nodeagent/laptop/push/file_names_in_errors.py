"""Finds the files in a cluster's directory that a node has its settings from, for errors."""

from __future__ import annotations

import re

from nodeagent.core import paths
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.push.plan import NodePlan
from nodeagent.laptop.push.spec_merge import ROLE
from nodeagent.spec import editing

# With its line, which is not that of the edited file. A push validates it in a temporary directory.
_NODES_SPEC = re.compile(rf"(?:{paths.SPEC}|(?<![\w/.-]){paths.SPEC.name})(?::[0-9]+)?")


def describe(directory: ClusterDirectory, plan: NodePlan) -> str:
    """Return their names, as `demo/cluster.yaml and demo/nodes/birch.yaml`; "" if none changes."""
    own_yaml = directory.node_yaml(plan.machine.name)
    files = set()
    for change in plan.merge.changes:
        if change.key == ROLE:
            files.add(directory.machines_file)
        elif editing.dotted(change.key) in own_yaml.lines:
            files.add(own_yaml.path)
        else:
            files.add(directory.cluster_yaml().path)
    return " and ".join(sorted(map(str, files)))


def in_place_of_spec(message: str, directory: ClusterDirectory, plan: NodePlan) -> str:
    """Return a node's message about its new spec, with these files where it names its own."""
    files = describe(directory, plan)
    return _NODES_SPEC.sub(lambda found: files or found[0], message)


def for_new_node(directory: ClusterDirectory, machine: Target, message: str) -> str:
    """Return a new node's message with the files to edit here, where it names its own spec.

    A machine that is not yet in the list, as during `adopt`, would get no push.
    """
    if not _NODES_SPEC.search(message):
        return message
    if machine.name not in (each.name for each in directory.machines()):
        return message
    files = str(directory.cluster_yaml().path)
    own_yaml = directory.node_yaml(machine.name)
    if own_yaml.text:
        files += f" or {own_yaml.path}"
    return _NODES_SPEC.sub(lambda _found: files, message)
