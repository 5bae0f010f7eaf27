"""`nodeagent restore --machines`, which restores a whole cluster from your computer.

`bootstrap` does the restore, once the backups have been chosen. To choose them, the first new
server reads the storage. Only restic is installed on that server until the choice is made.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import field, replace
from functools import cached_property, partial
from pathlib import Path

import yaml

from nodeagent.core.advice import Fix
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_time
from nodeagent.core.redaction import redact
from nodeagent.laptop.bootstrap import bootstrap, preflight
from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
from nodeagent.laptop.bootstrap.machine_facts import FactsByName
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.records import servers_among
from nodeagent.laptop.push.plan import PLAN_ENDING
from nodeagent.laptop.ssh.installer_on_node import print_uploaded_backup
from nodeagent.laptop.volumes import restic_credentials
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.image_store.references import stored_digests
from nodeagent.machine.ssh import remote_node
from nodeagent.machine.volumes.remote_restic import RemoteRestic
from nodeagent.machine.volumes.restic import packages_for, temporary_file
from nodeagent.shared.backups import backup_names, backup_volumes, choice, contents, rehearsal
from nodeagent.shared.backups.restore_source import RestoreSource, open_local_file
from nodeagent.shared.backups.storage import (
    ClusterBackup,
    Storage,
    StoredBackups,
    repositories_named,
    with_credentials,
)
from nodeagent.shared.reports import backup_list, restore_list
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Restore

REHEARSAL_NOTE = (
    "This is a rehearsal: the new cluster contacts no node of {name}, and writes nothing to the "
    "storage."
)
ISOLATION_NOTE = (
    "Its containers reach only its own nodes: all other connections, and DNS queries for outside "
    "names, are blocked."
)
NO_ISOLATION_WARNING = (
    "Its services are not isolated, and have their real secrets: they can send mail, call other "
    "servers and write to shared storage, as they do in {name}."
)


@frozen_dataclass
class ClusterRestore:
    """Restores a whole cluster onto the request's machines.

    Its methods raise HostError. They raise UsageError and RefusedError only while nothing except
    restic has been installed.
    """

    directory: ClusterDirectory  # of the cluster that is lost, or that is rehearsed
    bootstrap: Bootstrap  # for the same directory, or for that of the rehearsal
    request: BootstrapRequest
    tools: BackupTools
    command: Sequence[str]  # as it was typed, without --at and --from
    selection: choice.Selection = choice.Selection()
    file: Path | None = None  # the backup to restore, instead of one from the storage
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError on "no"
    installed: list[str] = field(default_factory=list)  # the packages installed to read the storage
    is_isolated: bool = True  # applies only to a rehearsal

    @property
    def is_rehearsal(self) -> bool:
        return self.bootstrap.directory.path != self.directory.path

    def read_all(self) -> StoredBackups:
        """Return all backups in the storage."""
        self._inspect()
        opened = self._open_storage(self._address())
        stored = opened.read_cluster()
        return opened.read_volumes(stored, repositories_named(stored))

    def run(self) -> int:
        """Choose the backups, print the plan, restore them, and return the exit code."""
        given = self._open_file(self.file) if self.file else None
        if self.is_rehearsal:
            self._write_rehearsal_directory()
        facts = self._inspect()
        preflight.check_rehearsal(self.request.targets, facts, is_rehearsal=self.is_rehearsal)
        if self.is_rehearsal:
            self._record_isolation(facts)
        self._check_no_server_runs()
        begun = _begun_restore(facts)
        recorded = choice.Selection.parse(begun.at or "", begun.sources)
        selection = recorded if self.selection == choice.Selection() else self.selection
        with contextlib.ExitStack() as stack:
            if given is None and begun.sha256 and selection == recorded:
                given = self._open_file(stack.enter_context(self._from_servers(begun.sha256)))
            if given is None:
                opened = self._open_storage(self._address())
                stored = opened.read_cluster()
                path = stack.enter_context(opened.downloaded(self._choose_cluster(stored)))
                source = replace(self._open_file(path), selection=selection)
                lines = list(self._choose_volumes(source, opened, stored))
            else:
                source = replace(given, selection=selection)
                lines = self._choose_volumes_of_file(source)
            if begun.sha256 and (begun.sha256, recorded) != (source.sha256, selection):
                raise self._other_choice_error()
            self._say_plan(source, lines)
            request = replace(self.request, source=source, confirm=self.confirm)
            if not request.is_plan:
                self.confirm(f"Restore cluster {request.name} onto these machines?")
                return bootstrap.run(self.bootstrap, request)
            bootstrap.add_machines(self.bootstrap, request)
        ending = f"Only {', '.join(self.installed)} was installed. To restore, leave out --plan."
        self.bootstrap.say(ending if self.installed else PLAN_ENDING)
        return Exit.OK

    # -- Preparation

    def _inspect(self) -> FactsByName:
        targets = self.request.targets
        if not servers_among(targets):
            raise UsageError(
                "none of the machines is a server: choose the servers with --servers NAME,…"
            )
        self.bootstrap.shell.add_targets(targets)
        facts = self.bootstrap.inspector.inspect_all(targets, waits=not self.request.is_plan)
        preflight.check_machines(targets, facts)
        return facts

    def _check_no_server_runs(self) -> None:
        """Refuse while a listed server is running. SSH finds it even if other ports are closed."""
        logins = {target.login[1:] for target in self.request.targets}
        listed = [
            each
            for each in servers_among(self.directory.machines())
            if each.login[1:] not in logins
        ]
        if self.is_rehearsal or not listed:
            return
        self.bootstrap.say("Asking whether the former servers still run.")
        answers = self.bootstrap.inspector.inspect_reachable(listed)
        for server in listed:
            if server.name in answers and answers[server.name].is_node:
                rehearse = shell_command(*self.command, *self.selection.words, "--rehearse")
                raise RefusedError(
                    [
                        f"{server.name} still runs at {server.ssh}, and two clusters would "
                        "fight over the workers and the storage. Continue from that server, which "
                        "has newer data than any backup (docs/restore.md), or power it off "
                        "permanently.",
                        "To restore beside it, as a rehearsal:",
                        Fix(rehearse),
                    ]
                )

    def _write_rehearsal_directory(self) -> None:
        """Give the rehearsal the cluster's keys and settings, but not its servers and commands."""
        files, own = self.directory.files, self.bootstrap.directory
        files.write(own.path / ".gitignore", "*\n", 0o644)
        own.ignore_keys(self.bootstrap.say)
        credentials = restic_credentials.read_credentials(self.directory)
        for name, text in credentials.files.items():
            files.write(own.path / name, text, 0o600)
        if keys := files.read(self.directory.secrets_file):
            files.write(own.secrets_file, keys, 0o600)
        if {each.login for each in own.machines()} == {each.login for each in self.request.targets}:
            return  # the rehearsal is being resumed, or the same machines were recreated
        cluster_yaml = self.directory.cluster_yaml()
        if cluster_yaml.content is None:
            cluster_yaml.parse({})  # raises, with the line
        settings = dict(cluster_yaml.content or {})
        for key in ("servers", "join", "address"):
            settings.pop(key, None)
        if "backups" in settings:
            settings["backups"] = {"every": "never", "volumes": self.directory.volumes_settings()}
        settings |= {"cluster": self.request.name, "rehearsal": True}
        own.write_cluster_yaml(yaml.safe_dump(settings, sort_keys=False))

    def _record_isolation(self, facts: FactsByName) -> None:
        """Write this run's choice into the rehearsal's settings, unless its nodes have another."""
        own = self.bootstrap.directory
        for name, machine in facts.items():
            if not machine.spec:
                continue
            is_isolated = spec.parse(machine.spec, f"the spec of {name}", spec.Spec).is_isolated
            if is_isolated != self.is_isolated:
                raise RefusedError(
                    [
                        f"{name} is a node of a rehearsal {'without' if is_isolated else 'with'} "
                        f"{rehearsal.OPTION}. To remove that rehearsal, and start this one:",
                        Fix(shell_command("nodeagent", "uninstall", own.path)),
                        Fix(shell_command(*self.command, *self.selection.words)),
                    ]
                )
        settings = dict(own.cluster_yaml().content or {})
        if settings.pop("rehearsal_isolation", True) != self.is_isolated:
            if not self.is_isolated:
                settings["rehearsal_isolation"] = False
            own.write_cluster_yaml(yaml.safe_dump(settings, sort_keys=False))

    # -- Reading the storage

    def _address(self, source: RestoreSource | None = None) -> str:
        """Return the storage's address, from the directory or else from a backup; "" for none."""
        settings = self.directory.cluster_yaml().content or {}
        if "backups" not in settings and source is not None:
            saved = spec.parse(source.backup.spec, "the backup's node.yaml", spec.Spec)
            return saved.backups.volumes.repository or ""
        return self.directory.storage_address()

    @cached_property
    def _keys(self) -> cluster_secrets.ServerSecrets:
        file = self.directory.secrets_file
        if not self.directory.files.exists(file):
            raise UsageError(f"only {file} can decrypt the backups: put your copy of it there")
        keys = cluster_secrets.load(file, "server", self.directory.files, self.bootstrap.pki)
        assert isinstance(keys, cluster_secrets.ServerSecrets)
        return keys

    def _open_storage(self, address: str) -> Storage:
        if not address:
            raise UsageError(
                f"{self.directory.cluster_yaml().path} has no backups.volumes.repository to read "
                "backups from: add it, or name a backup's file with --file"
            )
        credentials = restic_credentials.read_credentials(self.directory)
        key = contents.encryption_key(self._keys, self.bootstrap.pki)
        reader = servers_among(self.request.targets)[0]
        remote = RemoteRestic(self.bootstrap.shell.node(reader, operation="run restic on"))
        self.bootstrap.say(f"{reader.name}: reading the storage with restic")
        self.installed.extend(remote.install(packages_for(address)))
        if self.installed:
            self.bootstrap.say(f"{reader.name}: installed {', '.join(self.installed)} with apt")
        restic = with_credentials(address, credentials.files)
        restic = replace(restic, is_read_only=True, run_process=remote.run)
        return Storage(restic, self._keys, partial(contents.read, self.tools, key=key))

    def _open_file(self, path: Path) -> RestoreSource:
        files, pki = self.directory.files, self.bootstrap.pki
        if not files.exists(path):
            raise UsageError(f"there is no file {path}: name a backup of the cluster")
        keys_file = self.directory.secrets_file
        return open_local_file(path, self.request.name, keys_file, self.tools, files, pki)

    @contextlib.contextmanager
    def _from_servers(self, sha256: str) -> Iterator[Path]:
        """Yield a temporary copy of the backup that the new servers have begun to restore."""
        shell, suffix = self.bootstrap.shell, backup_names.name_suffix(sha256)
        for server in self.request.servers:
            pipe = shell.node(server).pipe(print_uploaded_backup, sha256, suffix)
            with temporary_file(f"copy{suffix}", partial(remote_node.copy, pipe)) as path:
                if self.tools.digest(path) == sha256:
                    yield path
                    return
        raise RefusedError(f"the servers no longer have their backup, *{suffix}: add --file FILE")

    # -- Choosing the backups

    def _other_choice_error(self) -> RefusedError:
        resume = list(self.command)
        if self.file:
            position = resume.index("--file")
            del resume[position : position + 2]
        return RefusedError(
            [
                "a restore with another --at, --from or --file has already begun on these "
                "machines.",
                "To continue it:",
                Fix(shell_command(*resume)),
                "To remove that cluster from the machines, and restore this backup instead:",
                Fix(shell_command("nodeagent", "uninstall", self.bootstrap.directory.path)),
                Fix(shell_command(*self.command, *self.selection.words)),
            ]
        )

    def _choose_cluster(self, stored: StoredBackups) -> ClusterBackup:
        if not stored.cluster:
            lack = f"there is no backup of the cluster at {redact(self._address())}"
            causes = "; ".join([lack, *stored.problems])
            raise RefusedError(f"{causes}. Correct the address, or name a file with --file")
        now = self.bootstrap.clock.now()
        return choice.choose_cluster(stored, self.selection, now, self.command)

    def _choose_volumes_of_file(self, source: RestoreSource) -> list[str]:
        """Choose the snapshots for a backup given with --file.

        The file is restored even if the storage is unreachable, or if only the file contains the
        storage's credentials.
        """
        address = self._address(source)
        if not address or not backup_volumes.of_cluster(source.backup, 0.0):
            return []
        try:
            opened = self._open_storage(address)
            return list(self._choose_volumes(source, opened, opened.read_cluster()))
        except HostError as error:
            return [f"The new servers will choose the volumes' backups, after an error: {error}"]

    def _choose_volumes(
        self, source: RestoreSource, opened: Storage, stored: StoredBackups
    ) -> Iterator[str]:
        """Yield the lines that list the snapshot chosen for each volume; raises RefusedError."""
        backup, now = source.backup, self.bootstrap.clock.now()
        manifest = backup.manifest
        wanted = backup_volumes.of_cluster(backup, now)
        names = {name for restore in wanted for name in restore.names}
        known = manifest.repository_names
        stored = opened.read_volumes(replace(stored, problems=()), known, names)
        choice.check_sources(stored, source.selection)
        name = backup_names.file_name(manifest.cluster, manifest.taken_at, source.sha256)
        end = choice.end_for_volumes(stored, name, manifest.taken_at)
        own = [each for each in stored.cluster if each.lineage == manifest.lineage]
        chooser = choice.Chooser(
            replace(stored, cluster=own), source.selection, now, known, backup.services, end
        )
        choices = [chooser.choose(restore) for restore in wanted]
        whole = [each for each in choices if not each.missing]
        if reasons := [ambiguity.reason for each in whole for ambiguity in each.ambiguities]:
            raise RefusedError(choice.refusal(reasons, chooser.options(whole), self.command))
        yield from restore_list.plan_lines(each.restore for each in whole)
        yield from choice.left_out_lines(whole)
        for each in whole:
            yield from (f"With --at, you can restore {option.purpose}." for option in each.skipped)
        if not source.selection.at and any(each.taken_at > end for each in stored.volumes):
            yield f"Volumes have backups from after {format_time(end)} too, which --at can name."
        for each in choices:
            if each.missing:
                missing, services = " and ".join(each.missing), " and ".join(each.restore.services)
                yield f"There is no backup of {missing} from that time, so {services} will wait."

    def _say_plan(self, source: RestoreSource, volume_lines: Sequence[str]) -> None:
        say = self.bootstrap.say
        for line in (*backup_list.describe_backup(source.backup), *volume_lines):
            say(one_line(line) if not line.startswith(" ") else line)
        services = source.backup.services.values()
        stacks = sorted({it.stack or it.name for it in services if stored_digests(it.spec)})
        if stacks and not self._address(source):
            say("Without backup storage, the images and directories of `deploy` are lost.")
            say(one_line(f"These stacks will have to be deployed again: {', '.join(stacks)}"))
        if not self.is_rehearsal:
            return
        say(REHEARSAL_NOTE.format(name=self.request.name))
        if not self.is_isolated:
            say(NO_ISOLATION_WARNING.format(name=self.request.name))
            return
        say(ISOLATION_NOTE)
        for service, reason in rehearsal.services_to_block(source.backup).items():
            say(one_line(f"{service} will not be started, because it uses {reason}."))
        say(f"To allow all of that, add {rehearsal.OPTION}.")


def _begun_restore(facts: FactsByName) -> Restore:
    """Return the choice that an earlier run has written into a new server's spec, if any."""
    for name, each in facts.items():
        if each.role == "server":
            return spec.parse(each.spec, f"the spec of {name}", spec.Spec).restore
    return Restore()
