"""What several steps ask of a unit or an image before their service can run.

A step looks with `look`, and begins its diff with `runs`: that returns the plan for the first thing
that is missing, or None when the unit runs and the step's own work can begin. The plans here block
where only an operator can help: a masked unit, a missing one, one that fails.
"""

from __future__ import annotations

from nodeagent import paths
from nodeagent.converge.changes import (
    Change,
    EnableUnit,
    Fetch,
    FetchFromServers,
    LoadImage,
    PullImage,
    StartUnit,
    UseArchiveOrPull,
)
from nodeagent.converge.plan import Plan, block, change, wait
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec


def look(name: str, host: Host) -> tuple[Unit, tuple[str, ...]]:
    """Return the unit and, where it has failed, the last lines that it wrote."""
    unit = host.systemd.unit(name)
    if unit.has_failed:
        return unit, host.systemd.last_lines(name, 5)
    return unit, ()


def runs(name: str, unit: Unit, journal: tuple[str, ...], *, at_boot: bool = True) -> Plan | None:
    """Return the plan that comes next until the unit runs; None when it does.

    `journal` are the lines that `look` has returned. `at_boot` has it start at each boot, too.
    """
    missing = is_missing(name, unit)
    if missing:
        return missing
    if at_boot and unit.enabled == "disabled":  # first, so that any reboot from now on starts it
        return change(EnableUnit(name))
    failure = fails(name, unit, journal)
    if failure:
        return failure
    if unit.active == "inactive":
        return change(StartUnit(name))
    if not unit.is_active:
        return wait(f"{name} to start")
    return None


def is_missing(name: str, unit: Unit) -> Plan | None:
    """Return a block if systemd has no such unit, or must not start it; None if it can."""
    if unit.load == "masked":
        return block(f"{name} is masked", fix=unmask(name, unit.enabled))
    if not unit.exists:
        return block(f"{name} is not installed", fix="nodeagent install")
    return None


def unmask(name: str, file_state: str) -> str:
    """Return the command that ends a unit's mask, by its UnitFileState.

    A mask that lasts until the next boot is another one, which `unmask` alone leaves in place.
    """
    option = "--runtime " if file_state == "masked-runtime" else ""
    return f"systemctl unmask {option}{name}"


def fails(name: str, unit: Unit, journal: tuple[str, ...]) -> Plan | None:
    """Return a block with the last line of a unit that has failed; None if it has not."""
    if not unit.has_failed:
        return None
    last_line = f": {journal[-1]}" if journal else ""
    return block(f"{name} fails{last_line}", fix=f"journalctl -u {name}")


def bring_image(
    source: spec.Consul | spec.Swarm, *, is_here: bool, servers: tuple[str, ...] = ()
) -> Change:
    """Return the next change towards an image that the System Engine has not.

    Its archive is loaded if it `is_here`, below paths.IMAGES; else `bring_archive` says what is
    next.
    """
    if source.sha256 and is_here:
        archive = paths.IMAGES / source.sha256
        load = LoadImage(archive, source.image)
        return load if source.archive else UseArchiveOrPull(load, archive, PullImage(source.image))
    return bring_archive(source, servers, PullImage(source.image))


def bring_archive(
    source: spec.Consul | spec.Swarm, servers: tuple[str, ...], pull: Change
) -> Change:
    """Return what gets an image's archive, whose digest the spec gives, from where there is one.

    That is the spec's location for it, or one of these servers. Without any of them, or without a
    digest, the image is pulled from its registry.
    """
    if not source.sha256 or not (source.archive or servers):
        return pull
    archive = paths.IMAGES / source.sha256
    if source.archive:
        return Fetch(source.archive, archive, source.sha256)
    return FetchFromServers(servers, archive, source.sha256, source.image, pull)
