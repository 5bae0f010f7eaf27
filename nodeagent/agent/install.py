"""Installs the program with its units and the spec, and enables the agent at boot.

`install` validates its input, gets the remaining changes from `plan`, and applies them. An
up-to-date node needs no changes, and after a kill the next run applies the rest.

The program is installed in the form in which it is running (`running_program`): a release file is
unpacked below /opt/nodeagent, and a virtual environment or a checkout stays where it is. Either
way, /opt/nodeagent/nodeagent is a small script that starts it. `host_firewall.py` has the changes
to ufw.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from importlib import resources
from pathlib import Path

import nodeagent
from nodeagent.agent import host_firewall
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    EnableUnit,
    Link,
    RemoveFile,
    RemoveTree,
    WriteFile,
    WriteSecret,
)
from nodeagent.agent.converge.markers import PendingReload
from nodeagent.agent.steps import consul_binary, consul_config, identity
from nodeagent.core import paths
from nodeagent.core.advice import advise
from nodeagent.core.errors import HostError, RefusedError, Secret, SpecError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets, document, spec
from nodeagent.spec.spec import Spec

log = logging.getLogger(__name__)

# The marker of a `PendingReload`. If it exists, an earlier run was killed, so systemd may not have
# read the new units, and the old agent may still be running. A reboot removes it, and fixes both.
PENDING_MARKER = paths.RUN / "install-pending"
# The units that start at boot, and the links that systemd makes for that. The agent comes last, so
# that systemd knows both before it starts.
BOOT_UNIT_LINKS = {
    name: paths.UNITS / "multi-user.target.wants" / name
    for name in (paths.IDENTITY_UNIT, paths.AGENT_UNIT)
}
#: The packages that every agent imports. Compiling them in the agent would permanently cost it
#: megabytes of memory.
AGENT_PACKAGES = (
    *(f"nodeagent/{layer}" for layer in ("agent", "shared", "spec", "machine")),
    *("certifi", "consul", "dns", "docker", "idna", "requests", "urllib3"),
)

LIBRARY = paths.PROGRAM / "lib"  # releases, each unpacked in a directory of its own


@frozen_dataclass
class ProgramLocation:
    """The location of the running nodeagent, and the location that it runs from once installed."""

    python: str  # the interpreter's path
    source: Path  # the directory that contains the package `nodeagent`
    target: Path  # likewise once it is installed; equal to `source` if it is not copied
    is_self_contained: bool  # `source` contains all dependencies, as in a release
    file: Path | None = None  # the release's file, if it runs from one

    @property
    def launcher(self) -> str:
        """Return the script that starts the installed program."""
        # -I: imports depend neither on the environment nor on the current directory.
        # -S: a self-contained program also ignores this machine's site-packages.
        flags = "-IS" if self.is_self_contained else "-I"
        return (
            f"#!{self.python} {flags}\n"
            "import sys\n\n"
            f"sys.path.insert(0, {str(self.target)!r})\n"
            "from nodeagent.cli import main\n\n"
            "sys.exit(main())\n"
        )

    @property
    def required_directories(self) -> list[Path]:
        """Return the directories without which the installed program would not start.

        Directories that nobody would remove, such as /usr, are left out.
        """
        used = [Path(self.python).parent.parent]  # the virtual environment, if there is one
        if not self.is_self_contained:
            used.append(self.source)
        needed: list[Path] = []
        for directory in used:
            permanent = (Path("/usr"), paths.PROGRAM, *needed)
            is_permanent = any(directory.is_relative_to(other) for other in permanent)
            if directory != Path("/") and not is_permanent:
                needed.append(directory)
        return needed


@frozen_dataclass
class MakePrivateDirectory:
    """Create a directory that only root can access; an existing directory is left unchanged."""

    path: Path

    def __str__(self) -> str:
        return f"create {self.path}, for root only"

    def apply(self, host: Host) -> None:
        host.files.make_private_directory(self.path)


@frozen_dataclass
class StartAgent:
    """Start the agent, or restart it so that it runs the new program.

    This does not wait for the start: at a first boot cloud-init runs this command, and systemd can
    hold back the agent's start until cloud-init has ended.
    """

    def __str__(self) -> str:
        return f"start {paths.AGENT_UNIT}, or restart it if it is running"

    def apply(self, host: Host) -> None:
        host.systemd.restart_no_block(paths.AGENT_UNIT)


@frozen_dataclass
class CopyProgram:
    """Copy a release to its installed location, and make it readable by all users."""

    source: Path
    target: Path

    def __str__(self) -> str:
        return f"copy the program to {self.target}"

    def apply(self, host: Host) -> None:
        host.files.copy_tree(self.source, self.target, for_all=True)


@frozen_dataclass
class KeepRelease:
    """Store a copy of the release file in the directory that servers serve to new machines."""

    file: Path
    sha256: str

    def __str__(self) -> str:
        return f"keep {self.file.name}, for new machines that ask for it"

    def apply(self, host: Host) -> None:
        location = str(self.file)
        kept_file = paths.release(self.sha256)
        host.web.fetch(location, kept_file, self.sha256, lambda: None)


# -- Installation


def install(
    host: Host,
    spec_source: Path | None,
    secrets_source: Path | None = None,
    *,
    start: bool = True,
    program: ProgramLocation | None = None,
) -> tuple[Change, ...]:
    """Apply the remaining changes, and return them.

    Without a spec, only the program is brought up to date. Without `start`, or without a service
    manager (in a chroot, for an image), the agent is enabled and not started.

    Before anything is changed, it raises SpecError when the spec or the secrets are invalid,
    UsageError when there is no spec to determine which role the secrets are for, and RefusedError
    when a newer nodeagent has run on this machine or when a server's keys would be left on a
    worker.
    """
    identity_record = host.files.read(paths.IDENTITY)
    _refuse_older_program(identity_record)
    node = spec_text = new_secrets = None
    if spec_source is not None:
        spec_text = document.read(spec_source)  # once, as it may be a pipe
        node = spec.parse(spec_text, str(spec_source), Spec)
        _refuse_keys_on_worker(host, node, identity_record)
    if secrets_source is not None:
        secrets_spec = node or _installed_spec(host)
        new_secrets = _secrets_to_install(host, secrets_source, secrets_spec)

    program = program or running_program()
    changes: list[Change] = []
    if node is not None and start:
        changes += host_firewall.changes_to_open(node, host)
    changes += plan(host, spec_text, new_secrets, start=start, program=program)
    _compile(changes, host, program)
    for change in changes:
        log.info("%s", change)
        change.apply(host)
    if program.required_directories:
        directories = map(str, program.required_directories)
        log.warning(
            "the installed nodeagent runs from %s, which has to stay where it is; a release's "
            "file, run by /usr/bin/python3, needs nothing but %s",
            " and ".join(directories),
            paths.PROGRAM,
        )
    return tuple(changes)


def _compile(changes: Sequence[Change], host: Host, program: ProgramLocation) -> None:
    """Compile a release's modules: the agent cannot write to /opt, and would do it at every start.

    That takes longer than all the rest of `install`. So a new machine compiles only what every
    agent loads, and leaves the rest to `record-baseline`, two minutes after the node is ready.
    """
    if not program.is_self_contained:
        return
    is_first_start = StartAgent() in changes and not host.files.exists(paths.LAUNCHER)
    for directory in AGENT_PACKAGES if is_first_start else (".",):
        host.files.compile(program.source / directory)


def _refuse_older_program(identity_record: str | None) -> None:
    """Raise RefusedError when a newer nodeagent has written this node's state."""
    try:
        identity.IdentityRecord.parse(identity_record or "")
    except identity.NewerStateError as error:
        raise RefusedError(f"{error}: {identity.FIX_FOR_NEWER_STATE}") from error
    except (ValueError, TypeError, KeyError):
        pass  # there is no record yet, or it is invalid, which the agent reports


def _refuse_keys_on_worker(host: Host, node: Spec, identity_record: str | None) -> None:
    """Raise RefusedError when this machine is to be a worker and has a server's keys.

    If the record says that the machine was a server until now, the agent removes the keys. Without
    a record, they may be the last copy of the cluster's key.
    """
    secrets_text = host.files.read(paths.SECRETS) or ""
    if node.role != "worker" or not cluster_secrets.has_cluster_key(secrets_text):
        return
    if identity.recorded_role(identity_record):
        return
    raise RefusedError(
        advise(
            "this machine was a server, and still has its cluster's keys, which a worker may "
            "not have:",
            "nodeagent reset --drop-secrets",
        ).then(", once you have a copy of them")
    )


def _installed_spec(host: Host) -> Spec:
    """Return the spec that is installed; raises UsageError if there is none."""
    text = host.files.read(paths.SPEC)
    if text is None:
        raise UsageError(
            f"--secrets needs --spec as well: there is no {paths.SPEC} yet to say whether this "
            "machine is a server or a worker"
        )
    return spec.parse(text, str(paths.SPEC), Spec)


def _secrets_to_install(host: Host, source: Path, node: Spec) -> Secret | None:
    """Return the text for secrets.json; None when the installed keys are newer and stay."""
    if not node.is_secured:
        raise UsageError(
            "the spec says `security: off`, so --secrets has no effect: remove one of them"
        )
    new = cluster_secrets.load(source, node.role, host.files, host.pki)
    installed_text = host.files.read(paths.SECRETS) or ""
    try:
        installed = cluster_secrets.parse(installed_text, str(paths.SECRETS), node.role, host.pki)
    except SpecError:  # no usable secrets are installed
        return cluster_secrets.dump(new)
    if _is_newer(installed, new):
        log.warning(
            "keep %s: its keys have been rotated since %s was created (serial %d, there %d)",
            paths.SECRETS,
            source,
            installed.serial,
            new.serial,
        )
        return None
    return cluster_secrets.dump(new)


def _is_newer(installed: cluster_secrets.Secrets, new: cluster_secrets.Secrets) -> bool:
    """Whether the keys were rotated after `new` was written.

    Serials of two clusters cannot be compared. Only servers' secrets show which cluster they belong
    to.
    """
    if isinstance(installed, cluster_secrets.ServerSecrets) and isinstance(
        new, cluster_secrets.ServerSecrets
    ):
        is_same_cluster = installed.cluster_key == new.cluster_key
        return is_same_cluster and installed.serial > new.serial
    return installed.serial > new.serial


def plan(
    host: Host,
    desired_spec: str | None,
    desired_secrets: Secret | None,
    *,
    start: bool,
    program: ProgramLocation,
) -> tuple[Change, ...]:
    """Return the changes that are left to make, in their order.

    `desired_spec` is the text of a valid spec and `desired_secrets` that of its secrets. With None
    for either, what is installed stays.
    """
    reload = PendingReload.observe(host, PENDING_MARKER)
    changes = [*_program_file_changes(host, program), *_data_file_changes(host)]
    changes += _consul_file_changes(host, desired_spec)
    # At a baked image's first boot only the spec and the secrets are new, and systemd reads
    # neither.
    has_unread_units = bool(changes) or reload.is_pending
    has_spec = desired_spec is not None or host.files.exists(paths.SPEC)
    spec_directory = paths.SPEC.parent
    if desired_spec is not None and not host.files.exists(spec_directory):
        changes.append(MakePrivateDirectory(spec_directory))
    changes += _replace_keeping_original(host, paths.SECRETS, desired_secrets)
    # The spec comes last: an agent starts working as soon as it finds one, and then needs the
    # secrets.
    if desired_spec is not None:
        changes += _replace_keeping_original(host, paths.SPEC, Secret(desired_spec))

    is_new = bool(changes) or reload.is_pending
    for name, link in BOOT_UNIT_LINKS.items():
        if not host.files.exists(link):
            changes.append(EnableUnit(name))
    if not host.systemd.is_running():
        return tuple(changes)

    reloads: list[Change] = []
    if has_unread_units:
        reloads.append(DaemonReload())
    is_to_run = start and has_spec
    if is_to_run and (is_new or not _is_agent_active(host)):
        reloads.append(StartAgent())
    if not is_new:
        return (*changes, *reloads)
    return (*reload.after(*changes), *reload.finish(*reloads))


def _consul_file_changes(host: Host, desired_spec: str | None) -> Iterator[Change]:
    """Record a new node's port offset, and write Consul's drop-ins together with its new unit.

    systemd has to read them in the same reload: once the new unit has denied a running Consul
    access to an address, only a restart restores that access.
    """
    text = desired_spec or host.files.read(paths.SPEC)
    try:
        node = spec.parse(text or "", str(paths.SPEC), Spec)
    except SpecError:  # the agent reports it
        return
    offset = f"{node.consul.port_offset}\n" if node.consul.port_offset else None
    is_new = not host.files.exists(paths.SWARM_MODE)
    if is_new and host.files.read(paths.CONSUL_OFFSET_FILE) != offset:
        file = paths.CONSUL_OFFSET_FILE
        yield WriteFile(file, offset, 0o644) if offset else RemoveFile(file)
    drop_ins = [consul_config.drop_in_change(node, consul_config.observe_metadata_access(host))]
    with contextlib.suppress(HostError):  # the agent reports what is wrong with dockerd
        drop_ins.append(consul_binary.drop_in_change(node, host))
    yield from filter(None, drop_ins)


def repair_changes(host: Host, program: ProgramLocation | None = None) -> tuple[Change, ...]:
    """Return the changes that restore installed files which somebody has since changed.

    There are no changes unless the running program is the installed one, because it cannot know
    another release's files.
    """
    program = program or running_program()
    is_installed = program.source == program.target and program.target.is_relative_to(LIBRARY)
    if not is_installed:
        return ()
    changes = [*_program_file_changes(host, program), *_data_file_changes(host)]
    for name, link in BOOT_UNIT_LINKS.items():
        if not host.files.exists(link):
            changes.append(EnableUnit(name))
    return tuple(changes)


def _is_agent_active(host: Host) -> bool:
    agent = host.systemd.unit(paths.AGENT_UNIT)
    return agent.is_active


def _data_file_changes(host: Host) -> Iterator[Change]:
    """Yield the changes that write the units, the shell completions and the manual page.

    A shell's completions are written only if the directory for them exists, as it does where the
    shell is installed. A checkout contains no completions until a release is built from it.
    """
    data = resources.files("nodeagent") / "data"
    unit_files = (data / "systemd").iterdir()
    units = sorted(unit_files, key=lambda file: file.name)
    files = {paths.UNITS / unit.name: unit for unit in units}
    for path in paths.SHELL_FILES:
        source = data / "shell" / path.name
        if source.is_file() and host.files.exists(path.parent):
            files[path] = source
    for path, source in files.items():
        text = source.read_text("utf-8")
        if host.files.read(path) != text:
            yield WriteFile(path, text, 0o644)


def _replace_keeping_original(host: Host, path: Path, new: Secret | None) -> list[Change]:
    """Return the changes that write a file and save its old content in paths.ORIGINALS."""
    old = host.files.read(path)
    if new is None or new.reveal() == old:
        return []
    if old is None:
        return [WriteSecret(path, new)]
    old_bytes = old.encode("utf-8", "surrogateescape")
    digest = hashlib.sha256(old_bytes).hexdigest()
    original = paths.ORIGINALS / f"{path.name}.{digest[:8]}"
    keep_old = WriteSecret(original, Secret(old))
    write_new = WriteSecret(path, new)
    return [keep_old, write_new]


# -- The program's files


def running_program() -> ProgramLocation:
    """Return the program that is running now.

    It is a release's file (which shiv unpacks at its first start), a release that was installed, or
    else a virtual environment or a checkout.
    """
    package = Path(nodeagent.__file__).resolve().parent
    source = package.parent
    is_from_file = "_bootstrap" in sys.modules  # shiv's own module, in every run of its file
    is_installed = source.is_relative_to(LIBRARY)
    if not is_from_file and not is_installed:
        return ProgramLocation(sys.executable, source, target=source, is_self_contained=False)
    python = sys.executable
    if sys.prefix != sys.base_prefix:  # a release does not need the virtual environment around it
        python = os.path.realpath(python)
    target = source
    if not is_installed:
        unpacked = source.parent.name  # by shiv, into NAME_BUILD/site-packages
        build = unpacked.rpartition("_")[2]
        release = f"{nodeagent.__version__}-{build[:8]}"
        target = LIBRARY / release / "site-packages"
    file = None
    if is_from_file:
        file = Path(sys.argv[0]).resolve()
    return ProgramLocation(python, source, target, is_self_contained=True, file=file)


def _program_file_changes(host: Host, program: ProgramLocation) -> Iterator[Change]:
    """Yield the changes that install the program, its launcher, and the link in the PATH.

    The previous release is kept along with the new one, because its processes may still be running.
    Older releases are removed.
    """
    if not host.files.exists(program.target):
        yield CopyProgram(program.source, program.target)
    if program.file is not None:
        yield from _keep_release(program.file, host)
    old_launcher = host.files.read(paths.LAUNCHER)
    if old_launcher != program.launcher:
        # This precedes the new launcher, because the old launcher identifies the current release.
        text_with_kept_releases = f"{old_launcher} {program.target}/"
        for name in host.files.names(LIBRARY):
            if name.startswith("."):  # one of shiv's locks
                continue
            release = LIBRARY / name
            if f"{release}/" not in text_with_kept_releases:
                yield RemoveTree(release)
        yield WriteFile(paths.LAUNCHER, program.launcher, 0o755)
    # Reading a correct link gives the launcher's text: the old one, or the new one if it has been
    # written since.
    launchers = (old_launcher or program.launcher, program.launcher)
    if host.files.read(paths.COMMAND) not in launchers:
        yield Link(paths.COMMAND, paths.LAUNCHER)


def _keep_release(file: Path, host: Host) -> list[Change]:
    """Keep the release's file, for new machines that ask the cluster's servers for it."""
    changes: list[Change] = []
    digest = host.web.digest(str(file))
    kept_file = paths.release(digest)
    if not host.files.exists(kept_file):
        changes.append(KeepRelease(file, digest))
    digest_line = f"{digest}\n"
    if host.files.read(paths.RELEASE_DIGEST) != digest_line:
        changes.append(WriteFile(paths.RELEASE_DIGEST, digest_line, 0o644))
    return changes
