"""Removes nodeagent from a machine, and restores the owner's files to their original state.

Each step knows what it changed, so `reset` makes the steps revert their changes (`Step.undo`).
Before that it stops what is running in the Engines, and afterwards it removes nodeagent's own
files. These include the owner's originals, so they are kept if a step could not revert its changes.
The program itself is removed last, so an interrupted command can be repeated.
"""

from __future__ import annotations

import logging
import sys
from dataclasses import replace
from importlib import resources
from pathlib import Path

from nodeagent.agent import departure, host_firewall
from nodeagent.agent.boot import QUARANTINE_DIRECTORY_NAME, quarantined_swarms
from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge import pause, swarm_copies
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    RemoveContainer,
    RemoveFile,
    RemoveTree,
    StartUnit,
)
from nodeagent.agent.converge.cluster_changes import LeaveSwarm
from nodeagent.agent.converge.cycle import (
    Apply,
    Cycle,
    ProgressCallback,
    apply_change,
    exit_code,
    undo_steps,
)
from nodeagent.agent.features import encryption
from nodeagent.agent.features.volumes.location import disks
from nodeagent.agent.operations import adopt, own_containers
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import consul_config, node_spec, swarm_mode
from nodeagent.core import paths
from nodeagent.core.advice import Say
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.machine.terminal import confirm
from nodeagent.shared import engine_packages
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Backups, Ports, Updates

log = logging.getLogger(__name__)

# nodeagent creates these directories if they are missing. They are removed if they are empty.
_DIRECTORIES_TO_PRUNE = (
    paths.ENGINE_DROP_IN.parent,
    paths.SYSTEM_ENGINE_DROP_IN.parent,
    paths.CONSUL_DROP_IN.parent,
    paths.CONSUL_NO_RESTART_DROP_IN.parent,
    Path("/etc/systemd/resolved.conf.d"),
    paths.GRUB_DROP_IN.parent,
    paths.DAEMON_JSON.parent,
)
# The containers that nodeagent runs in the System Engine.
_CONTAINERS = (
    classic_swarm.JOIN_CONTAINER,
    classic_swarm.MANAGER_CONTAINER,
    consul_config.CONTAINER,
)
# Everything below these directories belongs to nodeagent.
_OWN_DIRECTORIES = (
    paths.SYSTEM_ENGINE_SOCKET.parent,
    paths.STATE,
    paths.SPEC.parent,
    paths.RUN,
)


@frozen_dataclass
class ResetRequest:
    """The arguments of one `nodeagent reset`."""

    force: bool
    drop_secrets: bool
    is_confirmed: bool  # --yes


@frozen_dataclass
class RemoveImages:
    """Remove all images from the System Engine."""

    def __str__(self) -> str:
        return "remove all images from the System Engine"

    def apply(self, host: Host) -> None:
        host.system_engine.remove_images()


@frozen_dataclass
class Unmount:
    """Unmount the containers' network namespaces, which dockerd leaves mounted when it exits."""

    path: Path

    def __str__(self) -> str:
        return f"unmount what is below {self.path}"

    def apply(self, host: Host) -> None:
        mounts_below = f"findmnt --raw --noheadings --output TARGET | grep '^{self.path}/'"
        host.systemd.execute("sh", "-c", f"{mounts_below} | xargs --no-run-if-empty umount")


@frozen_dataclass
class RemoveIfEmpty:
    """Remove a directory that nodeagent may have created, if it is empty."""

    path: Path

    def __str__(self) -> str:
        return f"remove {self.path} if nothing is in it"

    def apply(self, host: Host) -> None:
        if not host.files.names(self.path):
            host.files.remove_tree(self.path)


@frozen_dataclass
class RemoveProgram:
    """Remove the program and its command.

    systemd runs `rm`, so that it finishes even if this process is killed.
    """

    command: Path  # the link on the PATH; PROGRAM if that file is the owner's

    def __str__(self) -> str:
        return f"remove {paths.PROGRAM}"

    def apply(self, host: Host) -> None:
        remove = ("rm", "-rf", str(self.command), str(paths.PROGRAM))
        host.systemd.execute(*subprocesses.systemd_run_command(*remove, options=("--wait",)))


def run(host: Host, request: ResetRequest, say: Say) -> Exit:
    """Run `nodeagent reset`: print the result of each step, and return 0 if all are reverted.

    Raises RefusedError while the agent is running or the node is paused, and if something would be
    lost that the given options do not allow.
    """
    pause.refuse_if_paused(host.files)
    _confirm_losses(set(losses(host).values()), request)
    autolock = adopt.Autolock(host)
    if is_adopted(host):
        refuse_losses(host, force=request.force, drop_secrets=request.drop_secrets)
        autolock = adopt.Autolock.with_unlock_key(host)
        adopt.prepare_for_reset(autolock, say)
    with host.files.try_lock(paths.AGENT_LOCK) as is_acquired:
        if not is_acquired:
            stop = "systemctl disable --now nodeagent"
            raise RefusedError("the agent is running and would create it all again:", stop)
        refuse_losses(host, force=request.force, drop_secrets=request.drop_secrets)
        cycle = reset(host, lambda _result: autolock.unlock())
    for result in cycle.results:
        print(f"{result.name}: {result.message}")
    if not cycle.is_ready:
        print(f"nodeagent: {cycle.message}", file=sys.stderr)
    return exit_code(cycle)


def _confirm_losses(needed_options: set[str], request: ResetRequest) -> None:
    """Ask for confirmation if the options allow a loss. Otherwise `refuse_losses` refuses."""
    is_given = {"--force": request.force, "--drop-secrets": request.drop_secrets}
    if not needed_options or not all(is_given[option] for option in needed_options):
        return
    lost = "this node's cluster data and backups, the Swarm if this is its last manager"
    if "--drop-secrets" in needed_options:
        lost += f", and {paths.SECRETS}, which may be the last copy of the cluster's key"
    confirm(f"This deletes {lost}. Continue?", is_confirmed=request.is_confirmed)


def losses(host: Host) -> dict[str, str]:
    """Return what a reset would destroy that may still be needed.

    The keys are messages that describe a loss and what to do first. The values are the options of
    `reset` that allow the loss.
    """
    options = {}
    if host.files.exists(paths.IDENTITY) and not is_adopted(host):
        reason = "this node is still a member of its cluster: nodeagent leave"
        options[reason] = "--force"
    if _has_only_copy_of_swarm(host):
        options[f"{swarm_copies.LAST_COPY}: add another server"] = "--force"
    for directory in _quarantined_only_copies(host):
        options[f"{directory} may be the last copy of a Swarm's state: move it"] = "--force"
    if host.files.names(paths.RECOVERY_COPIES):
        reason = (
            f"{paths.RECOVERY_COPIES} may be the last copy of the data that recover saved: move it"
        )
        options[reason] = "--force"
    secrets_text = host.files.read(paths.SECRETS) or ""
    if cluster_secrets.has_cluster_key(secrets_text):
        reason = f"{paths.SECRETS} may be the last copy of the cluster's key: keep one elsewhere"
        options[reason] = "--drop-secrets"
    return options


def _has_only_copy_of_swarm(host: Host) -> bool:
    """Whether the cluster's Swarm would end with this reset."""
    if is_adopted(host) or not swarm_copies.is_only_copy(host, swarm_copies.swarm_directory(host)):
        return False
    return host.files.exists(paths.IDENTITY) or _is_in_the_clusters_swarm(host)


def _quarantined_only_copies(host: Host) -> list[Path]:
    """Return the states of sole managers that were quarantined, as after a disk was restored."""
    copies = []
    for directory in quarantined_swarms(host):
        was_alone = len(swarm_copies.known_managers(host, directory)) <= 1
        if was_alone and swarm_copies.is_only_copy(host, directory):
            copies.append(directory)
    return copies


def refuse_losses(host: Host, *, force: bool, drop_secrets: bool) -> None:
    """Raise RefusedError if a reset would cause a loss that the given options do not allow."""
    has_spec = host.files.read(paths.SPEC) is not None
    if not has_spec and host.files.exists(paths.ENGINE_RECORD):
        raise RefusedError(
            f"{paths.SPEC} is missing, without which the owner's files cannot be restored"
        )
    is_given = {"--force": force, "--drop-secrets": drop_secrets}
    option_by_loss = losses(host)
    refused = [loss for loss, option in option_by_loss.items() if not is_given[option]]
    if refused:
        reasons = "; ".join(refused)
        needed = option_by_loss.values()
        options = " ".join(option for option in is_given if option in needed)
        raise RefusedError(
            f"{reasons}; or, if nobody needs any of it:", f"nodeagent reset {options}"
        )


def reset(host: Host, progress: ProgressCallback, apply: Apply = apply_change) -> Cycle:
    """Remove all of nodeagent, and return the result of each step's `undo`.

    Unless that cycle is ready, the program and its files are kept. Raises HostError if an outside
    system fails, and SpecError if the spec is invalid, because the steps need it to know what they
    changed. In both cases the command can be repeated.
    """
    for change in engine_cleanup_changes(host):
        apply(change, host)
    try:
        for change in _image_removals(host):
            apply(change, host)
    except HostError as error:  # such as on a machine whose Docker was removed
        log.warning("images may be left in containerd (ctr -n nodeagent images ls): %s", error)

    cycle = Cycle(())
    spec_text = host.files.read(paths.SPEC)
    if spec_text is not None:
        written = spec.parse(spec_text, str(paths.SPEC), spec.Spec)
        # Consul has been removed by now, so it does not matter what ran it.
        node = departure.as_native_spec(spec.NodeSpec(node_spec.with_address(written, host)))
        # There may be no servers to assign update slots, to list the nodes for closed ports, or to
        # say which volumes are awaited.
        node = replace(node, updates=Updates(), ports=Ports(), backups=Backups())
        own_containers.record(host, apply)
        cycle = undo_steps(node, host, STEPS, progress, apply)
        own_containers.start(host, apply)
    if cycle.is_ready:
        if disks.read_hidden(host.files):
            apply(disks.PutBackDirectories(), host)
        for change in _own_file_removals(host):
            apply(change, host)
    return cycle


def engine_cleanup_changes(host: Host) -> list[Change]:
    """Leave the cluster's Swarm, and remove the tunnel and the System Engine's containers.

    The caller has checked `losses`. A Swarm that the owner created is not left.
    `seal` applies the same changes.
    """
    changes: list[Change] = []
    if _is_in_the_clusters_swarm(host):
        changes.append(LeaveSwarm("it is the cluster's", may_end_swarm=True))
    changes += encryption.removal(encryption.read_files(host.files))

    unit = host.systemd.unit(paths.SYSTEM_ENGINE_UNIT)
    is_in_use = unit.enabled == "enabled" or unit.is_active
    if not unit.exists or not is_in_use:
        return changes
    if not unit.is_active:
        changes.append(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    for container in _CONTAINERS:
        changes.append(RemoveContainer(container))
    return changes


def _is_in_the_clusters_swarm(host: Host) -> bool:
    info = host.engine.info()
    if info is None or info.swarm.state == "inactive" or is_adopted(host):
        return False
    return departure.is_registered_in_consul(host, info.swarm)


def is_adopted(host: Host) -> bool:
    """Whether the Engine was in its Swarm before nodeagent was installed, and must stay in it."""
    return host.files.exists(paths.ADOPTED)


def _image_removals(host: Host) -> list[Change]:
    """Return the changes that remove the System Engine's images, which containerd may store.

    In that case they are outside the Engine's data directory, and only a running Engine can remove
    them. If systemd runs Consul, the System Engine is stopped. Starting it also starts any
    containers that an older release left in it, so those are removed first.
    """
    unit_file = paths.UNITS / paths.SYSTEM_ENGINE_UNIT
    if not host.files.exists(unit_file):
        return []
    if not host.files.exists(paths.SYSTEM_CONTAINERS):
        return []
    if host.systemd.unit(paths.SYSTEM_ENGINE_UNIT).is_active:
        return [RemoveImages()]
    containers = [RemoveContainer(name) for name in _CONTAINERS]
    return [StartUnit(paths.SYSTEM_ENGINE_UNIT), *containers, RemoveImages()]


def _own_file_removals(host: Host) -> list[Change]:
    """Return the changes that remove nodeagent's own files, with the program itself last."""
    changes: list[Change] = []
    changes += host_firewall.changes_to_close(host)
    changes += _unit_removals(host)
    changes += [RemoveFile(path) for path in engine_packages.unused_apt_files(host.files)]
    for path in paths.SHELL_FILES:
        if host.files.exists(path):
            changes.append(RemoveFile(path))
    changes += [
        RemoveFile(paths.METRICS),
        RemoveFile(paths.LOGIN_MESSAGE),
        RemoveFile(paths.CLOUD_INIT_SCRIPT),
        RemoveFile(paths.CONSUL_NO_RESTART_DROP_IN),
        RemoveFile(paths.SYSTEM_ENGINE_DROP_IN),
        RemoveFile(paths.CONSUL_DROP_IN),
        DaemonReload(),
        Unmount(paths.SYSTEM_ENGINE_SOCKET.parent),
        RemoveTree(swarm_mode.data_root(host) / QUARANTINE_DIRECTORY_NAME),
        RemoveTree(paths.ENGINE_KEY.parent / QUARANTINE_DIRECTORY_NAME),
    ]
    # Remove Consul's data before the adoption record. With only the registrations left, a second
    # run would leave the owner's Swarm.
    changes.append(RemoveTree(paths.CONSUL_DATA))
    changes += [RemoveTree(path) for path in _OWN_DIRECTORIES]
    changes += [RemoveIfEmpty(path) for path in _DIRECTORIES_TO_PRUNE]

    command = paths.PROGRAM
    if _is_command_ours(host):
        command = paths.COMMAND
    changes.append(RemoveProgram(command))
    return changes


def _is_command_ours(host: Host) -> bool:
    """Whether the machine's command `nodeagent` is a link to the launcher, or a copy of it."""
    launcher = host.files.read(paths.LAUNCHER)
    if launcher is None:
        return False
    return host.files.read(paths.COMMAND) == launcher


def _unit_removals(host: Host) -> list[Change]:
    """Stop and remove the program's units."""
    data = resources.files("nodeagent") / "data/systemd"
    # In reverse order, so that the System Engine stops before nodeagent-dns.service, whose address
    # its containers use.
    names = sorted((unit.name for unit in data.iterdir()), reverse=True)
    disable: list[Change] = []
    remove: list[Change] = []
    for name in names:
        unit_file = paths.UNITS / name
        if not host.files.exists(unit_file):
            continue
        unit = host.systemd.unit(name)
        if unit.exists:
            disable.append(DisableUnit(name))
        remove.append(RemoveFile(unit_file))
    return disable + remove
