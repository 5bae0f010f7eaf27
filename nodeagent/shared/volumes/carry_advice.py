"""The advice that gets a task's data out of its anonymous volumes and into named ones."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.shared.fixes import A_SERVER, Fix, Fixes, node_place, restarts, safe, stops
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.mounts import volume_name
from nodeagent.shared.volumes.pins import update_command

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
    steps.append(shell_command("docker", "rm", "-v", _keeper(data)))
    return safe(" && ".join(steps), place=node_place(data.node), comment="as root")


def _running(data: LocalData) -> str:
    return shell_command("docker", "ps", "-qf", f"volume={data.anonymous[0].name}")


def _directory(volume: str) -> str:
    inspect = shell_command("docker", "volume", "inspect", "-f", "{{.Mountpoint}}", volume)
    return f'"$({inspect})"'


def _keeper(data: LocalData) -> str:
    return f"{data.service}-old-data"
