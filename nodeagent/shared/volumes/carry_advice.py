"""The advice that gets a task's data out of its anonymous volumes and into named ones."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.advice import Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.shared.fixes import (
    A_SERVER,
    Fix,
    Fixes,
    loses_data,
    node_place,
    restarts,
    safe,
    stops,
)
from nodeagent.shared.records.volume_records import location_constraint, location_label
from nodeagent.shared.volumes.anonymous import HOLDER_SUFFIX
from nodeagent.shared.volumes.local_data import AnonymousData, LocalData
from nodeagent.shared.volumes.mounts import volume_name
from nodeagent.shared.volumes.pins import LIMIT_OPTION, update_command

_NO_NODE = "node.id==none"  # a global service cannot be scaled to 0


def sentence(entries: Sequence[LocalData]) -> str:
    """Return how to keep the data of one service, whose entries these are."""
    first = entries[0]
    name = one_line(first.service)
    if first.stack:
        how = f"deploy the stack {one_line(first.stack)} again with `nodeagent deploy`"
        return f"To carry the data of {name} into a named volume, {how}"
    if commands(entries):
        how = "run these in order, and stop if one fails"
        return f"To carry the data of {name} into a named volume, {how}"
    if len(entries) != first.tasks_with_data:
        return f"To see how to keep the data of {name}, run `nodeagent diagnose` on a server"
    return (
        f"To keep the data of {name}, copy it out of each task with `docker cp`, and give the "
        "service named volumes"
    )


def commands(entries: Sequence[LocalData]) -> Fixes:
    """Return the commands for a service outside a stack, if it has one task on each of its nodes.

    Stopping a service deletes its containers together with their anonymous volumes. A container
    that is never started keeps those until they are copied.
    """
    first = entries[0]
    paths = sorted({volume.path for each in entries for volume in each.anonymous})
    is_one_per_node = 0 < len(first.hostnames) == len(set(first.hostnames))
    is_complete = len(entries) == first.tasks_with_data  # the commands stop every task
    if first.stack or not (is_one_per_node and is_complete and all(paths)):
        return ()
    if first.is_global:
        stop = ["--constraint-add", _NO_NODE]
        start, pin = ["--constraint-rm", _NO_NODE], ""
    else:
        stop, start = ["--replicas=0"], [f"--replicas={len(first.hostnames)}"]
        pin = "".join(f"{each} && " for each in (first.pinning.commands if first.pinning else ()))
    for path in paths:
        start += ["--mount-add", f"src={volume_name(first.service, path)},dst={path}"]
    return (
        *map(_keep, entries),
        stops(update_command(first.service, *stop), place=A_SERVER),
        *map(_copy, entries),
        restarts(pin + update_command(first.service, *start), place=A_SERVER),
    )


def _keep(data: LocalData) -> Fix:
    task = f"$({_running(data)})"
    image = f"$(docker inspect -f '{{{{.Image}}}}' {task})"
    create = shell_command("docker", "create", "--name", _keeper(data))
    return safe(f"{create} --volumes-from {task} {image} true", place=node_place(data.node))


def _copy(data: LocalData) -> Fix:
    """`rmdir` fails if a volume of that name has files already, and the old volume then stays."""
    steps = [f"while {_running(data)} | grep -q .; do sleep 1; done"]
    for volume in data.anonymous:
        name = volume_name(data.service, volume.path)
        old, new = _directory(volume.name), _directory(name)
        steps += [
            shell_command("docker", "volume", "create", name),
            f"rmdir {new}",
            f"cp -a {old} {new}",
        ]
    steps.append(_removal([data]))  # a global service's stopped task has them too
    return safe(" && ".join(steps), place=node_place(data.node), comment="as root")


def _running(data: LocalData) -> str:
    return shell_command("docker", "ps", "-qf", f"volume={data.anonymous[0].name}")


def _directory(volume: str) -> str:
    inspect = shell_command("docker", "volume", "inspect", "-f", "{{.Mountpoint}}", volume)
    return f'"$({inspect})"'


def _keeper(data: LocalData) -> str:
    return f"{data.service}{HOLDER_SUFFIX}"


# -- The data of stopped tasks


def stopped_advice(entries: Sequence[LocalData]) -> list[Line]:
    """Return the lines with both choices, for the stopped tasks of one service."""
    keep = keep_commands(entries)
    return [keep_sentence(entries) + (":" if keep else "."), *keep, *delete_advice(entries)]


def keep_sentence(entries: Sequence[LocalData]) -> str:
    name = one_line(entries[0].service)
    if _awaits_deploy(entries):
        return f"To start {name} on that data, run `nodeagent deploy` for its stack"
    if _start_command(entries):
        return f"To start {name} on that data, run these in order"
    return f"To keep that data of {name} in named volumes, run these in order"


def keep_commands(entries: Sequence[LocalData]) -> Fixes:
    """Return the commands that keep the data; none if `deploy` does that."""
    if _awaits_deploy(entries):
        return ()
    return (*save_commands(entries), *_start_command(entries))


def save_commands(entries: Sequence[LocalData]) -> Fixes:
    """Return the commands that turn each anonymous volume into a recorded, named one.

    The record comes first, so that the data never ceases to count.
    """
    fixes = []
    for data in entries:
        labels, steps = [], []
        for volume in data.anonymous:
            name = saved_name(data, volume)
            labels += ["--label-add", f"{location_label(name)}=true"]
            steps.append(shell_command("docker", "volume", "create", name))
            steps.append(f"cp -aT {_directory(volume.name)} {_directory(name)}")
        record = shell_command("docker", "node", "update", *labels, data.references[0])
        copy = " && ".join([*steps, _removal([data])])
        fixes.append(safe(record, place=A_SERVER))
        fixes.append(safe(copy, place=node_place(data.node), comment="as root"))
    return tuple(fixes)


def saved_name(data: LocalData, volume: AnonymousData) -> str:
    return f"{data.service}.{volume.name[:12]}"


def delete_advice(entries: Sequence[LocalData]) -> list[Line]:
    return ["Or, to delete that data:", *delete_commands(entries)]


def delete_commands(entries: Sequence[LocalData]) -> Fixes:
    """Return one command for each node."""
    fixes = []
    for node in dict.fromkeys(each.node for each in entries):
        command = _removal([each for each in entries if each.node == node])
        fixes.append(loses_data(command, place=node_place(node)))
    return tuple(fixes)


def _awaits_deploy(entries: Sequence[LocalData]) -> bool:
    return all(each.awaits_deploy for each in entries)


def _start_command(entries: Sequence[LocalData]) -> Fixes:
    """Return the update that mounts the saved volumes, if there is no doubt which are meant."""
    data = entries[0]
    is_one_task = len(entries) == len(data.hostnames) == 1
    if data.stack or not is_one_task or not all(each.path for each in data.anonymous):
        return ()
    pin = location_constraint(saved_name(data, data.anonymous[0]))
    options = ["--replicas=1", "--constraint-add", pin]
    if data.lacks_limit:
        options.append(LIMIT_OPTION)
    for volume in data.anonymous:
        options += ["--mount-add", f"src={saved_name(data, volume)},dst={volume.path}"]
    return (restarts(update_command(data.service, *options), place=A_SERVER),)


def _removal(entries: Sequence[LocalData]) -> str:
    """Docker refuses to remove a container that is still running."""
    names = [volume.name for data in entries for volume in data.anonymous]
    filters = [word for name in names for word in ("-f", f"volume={name}")]
    containers = shell_command("docker", "ps", "-aq", *filters)
    remove = shell_command("docker", "volume", "rm", "-f", *names)
    return f"{containers} | xargs -r docker rm && {remove}"
