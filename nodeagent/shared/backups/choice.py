"""Chooses the backups for a restore, or explains why the owner has to choose.

The newest backup is not always the right one: it may be a snapshot of an emptied volume, or come
from a rehearsal. A choice therefore lists its ambiguities. The caller must refuse to restore while
there are any, and `refusal` then lists a command for each candidate. An `--at` with seconds and a
name after `--from` are explicit choices, which resolve the ambiguities that they apply to.

Every restore chooses here: a restore on a server, a cluster restore on your computer before any
machine is changed, and the same restore again on its new servers. This module has no side effects.
"""

from __future__ import annotations

import calendar
import contextlib
import math
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S, HOUR_S, MINUTE_S, exact_time, format_size, format_time
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import is_single
from nodeagent.shared.backups.storage import ClusterBackup, StoredBackups
from nodeagent.shared.records.volume_records import VolumeBackup, VolumeRestore

#: A consistent snapshot is preferred to an inconsistent one that is up to this much newer.
PREFER_CONSISTENT_S = DAY_S
MUCH_SMALLER = 0.5  # of an earlier backup's size
CLOCK_TOLERANCE_S = 5 * MINUTE_S  # between machines; anything later is dated in the future
SAME_ROUND_S = 10 * MINUTE_S  # the time in which `backup --now` takes all its backups
SHRINK_WARNING_S = 30 * DAY_S  # after this long, a volume's smaller size counts as intended
MAX_OPTIONS = 5

#: The formats of --at, each with the length in seconds of the period that it specifies.
_TIME_FORMATS = {"%Y-%m-%d": DAY_S, "%Y-%m-%d %H:%M": MINUTE_S, "%Y-%m-%d %H:%M:%S": 1}


@frozen_dataclass
class Selection:
    """The owner's `--at` and `--from`."""

    at: str = ""
    sources: tuple[str, ...] = ()  # each NAME or NAME:VOLUME; NAME is a node, repository or cluster

    @classmethod
    def parse(cls, at: str, sources: Iterable[str]) -> Selection:
        """Return the selection with its time normalised; raises UsageError."""
        if not at:
            return cls("", tuple(sources))
        end, length_s = _parse_time(at)
        pattern = next(each for each, length in _TIME_FORMATS.items() if length == length_s)
        return cls(time.strftime(pattern, time.gmtime(end)), tuple(sources))

    @property
    def end(self) -> float:
        """The last second of the period that `at` specifies; raises UsageError if it is invalid."""
        return _parse_time(self.at)[0] if self.at else math.inf

    @property
    def is_exact(self) -> bool:
        return bool(self.at) and _parse_time(self.at)[1] == 1

    @property
    def words(self) -> list[str]:
        """The selection as command-line options."""
        words = ["--at", self.at.removesuffix(" UTC").replace(" ", "T")] if self.at else []
        for source in self.sources:
            words += ["--from", source]
        return words

    def names(self, backup: VolumeBackup, volumes: Collection[str]) -> bool:
        """Whether a --from source selects this snapshot, in a restore of these volumes."""
        for source in self.sources:
            name, _, volume = source.partition(":")
            if name.lower() in (backup.node, backup.repository) and volume in ("", *volumes):
                return True
        return False


def _parse_time(text: str) -> tuple[float, int]:
    for pattern, length_s in _TIME_FORMATS.items():
        with contextlib.suppress(ValueError):
            start = time.strptime(text.removesuffix(" UTC").replace("T", " "), pattern)
            return calendar.timegm(start) + length_s - 1, length_s
    raise UsageError("--at needs a day or a minute in UTC, such as 2026-12-24 or 2026-12-24T18:00")


@frozen_dataclass
class Option:
    """One candidate to offer to the owner, with the options that select it."""

    purpose: str  # completes "To restore …"
    selection: Selection


def refusal(
    reasons: Iterable[str], options: Sequence[Option], command: Sequence[str]
) -> list[Line]:
    """Return the error text that lists the candidates; `command` has no --at or --from."""
    lines = ["nothing was restored, because it is not certain which backup you mean:"]
    lines += [f"  {reason}" for reason in dict.fromkeys(reasons)]
    return [*lines, *option_lines(options, command)]


def option_lines(options: Sequence[Option], command: Sequence[str]) -> Iterator[Line]:
    for option in options:
        yield f"To restore {option.purpose}:"
        yield Fix(shell_command(*command, *option.selection.words))


# -- Cluster backups


def choose_cluster(
    stored: StoredBackups, selection: Selection, now: float, command: Sequence[str]
) -> ClusterBackup:
    """Return the cluster backup to restore, or raise RefusedError. `stored` must have one."""
    named = [each for each in stored.cluster if each.lineage in selection.sources]
    candidates = named or stored.cluster
    in_time = [each for each in candidates if each.taken_at <= selection.end]
    oldest = min(candidates, key=lambda each: each.taken_at)
    if not in_time and selection.is_exact:  # it is the time of a volume's backup
        in_time = [oldest]
    if not in_time:
        option = Option("the oldest", replace(selection, at=exact_time(oldest.taken_at)))
        raise RefusedError(refusal([f"none is as old as {selection.at}"], [option], command))
    if selection.at:
        in_time.sort(key=lambda each: each.taken_at)
    last_ones = sorted({each.lineage: each for each in in_time}.values(), key=_restored_at)
    if len(last_ones) > 1:
        options = [
            Option(
                f"the {describe_cluster(each)}, as it was on {format_time(each.taken_at)}",
                replace(selection, sources=(*selection.sources, each.lineage)),
            )
            for each in last_ones
        ]
        reason = f"{len(last_ones)} clusters have backups, as after a restore or a rehearsal"
        raise RefusedError(refusal([reason], options, command))
    [last] = last_ones
    reasons = list(stored.problems)
    meant = [last]
    if _is_from_future(last.taken_at, now):
        reasons.append(f"the cluster's newest backup is dated {format_time(last.taken_at)}")
        meant = [*[each for each in in_time if not _is_from_future(each.taken_at, now)][-1:], last]
    if reasons and not selection.is_exact:
        options = [
            Option(
                f"the cluster as it was on {format_time(each.taken_at)}",
                replace(selection, at=exact_time(each.taken_at)),
            )
            for each in meant
        ]
        raise RefusedError(refusal(reasons, options, command))
    return last


def describe_cluster(backup: ClusterBackup) -> str:
    if not backup.restored_at:
        return f"original cluster {backup.lineage}"
    return f"cluster {backup.lineage} that was restored on {format_time(backup.restored_at)}"


def _restored_at(backup: ClusterBackup) -> float:
    return backup.restored_at


def _is_from_future(at: float, now: float) -> bool:
    return at > now + CLOCK_TOLERANCE_S


def end_for_volumes(stored: StoredBackups, name: str, taken_at: float) -> float:
    """Return the latest time of volume snapshots that belong with this cluster backup.

    Volumes have their own schedule, so snapshots newer than a cluster's last backup still belong
    with it. With an older cluster backup, the owner intends to go back to that time.
    """
    own = next((each for each in stored.cluster if each.name == name), None)
    if own is None:  # release 0.3.0 sent it elsewhere
        is_last = all(each.taken_at <= taken_at + HOUR_S for each in stored.volumes)
    else:
        is_last = [each for each in stored.cluster if each.lineage == own.lineage][-1] == own
    return math.inf if is_last else taken_at


# -- Volume backups


@frozen_dataclass
class Run:
    """The snapshots that a node took of some volumes in one run of its job."""

    backups: Mapping[str, VolumeBackup]  # by the volume's name

    @property
    def taken_at(self) -> float:
        return min(backup.taken_at for backup in self.backups.values())

    @property
    def repository(self) -> str:
        return next(iter(self.backups.values())).repository

    @property
    def is_consistent(self) -> bool:
        return all(each.consistency != "inconsistent" for each in self.backups.values())

    @property
    def directories(self) -> set[tuple[str, str, str]]:
        return set(map(directory_of, self.backups.values()))


def directory_of(backup: VolumeBackup) -> tuple[str, str, str]:
    """Return the identity of a snapshot's volume, which changes if the volume is recreated."""
    return backup.volume, backup.node if backup.created else backup.repository, backup.created


def is_created_after(backup: VolumeBackup, created: str) -> bool:
    """Whether a snapshot is of a later volume than the one with this identity."""
    with contextlib.suppress(ValueError):
        return float(backup.created) > float(created)
    return False


def is_much_smaller(backup: VolumeBackup, earlier: VolumeBackup) -> bool:
    return 0 <= backup.size < MUCH_SMALLER * earlier.size


def runs(backups: Sequence[VolumeBackup]) -> list[Run]:
    """Group the snapshots of one repository, given oldest first, into runs.

    A snapshot is omitted if another one that was copied at the same instant is missing. Otherwise a
    database could be restored with a log from a different time. Without serials, a new run starts
    where a volume appears again.
    """
    names = {each.volume for each in backups}
    present = {(each.volume, each.taken_at, each.consistency) for each in backups}
    found: list[dict[str, VolumeBackup]] = []
    previous = None
    for backup in backups:
        partners = names.intersection(backup.stored_with)
        if any((name, backup.taken_at, backup.consistency) not in present for name in partners):
            continue
        is_new_run = previous is None or previous.serial != backup.serial
        if is_new_run or (not backup.serial and backup.volume in found[-1]):
            found.append({})
        if backup.volume not in found[-1] or backup.consistency != "inconsistent":
            found[-1][backup.volume] = backup
        previous = backup
    return [Run(each) for each in found]


@frozen_dataclass
class Ambiguity:
    """A reason why the chosen snapshot may be the wrong one, and the alternative."""

    reason: str
    since: float = math.inf  # the time of the first backup that it concerns
    instead: VolumeBackup | None = None


@frozen_dataclass
class Choice:
    """A restore with its chosen snapshots, or without any if some of its volumes have none."""

    restore: VolumeRestore
    ambiguities: Sequence[Ambiguity] = ()
    missing: Sequence[str] = ()  # the names of those volumes
    skipped: Sequence[Option] = ()  # a newer backup that is not consistent
    left_out: Sequence[str] = ()  # bind mounts without a snapshot, which are no longer in `restore`

    @property
    def backups(self) -> list[VolumeBackup]:
        return [volume.backup for volume in self.restore.volumes if volume.backup]


@frozen_dataclass
class Chooser:
    """Chooses among the volume snapshots in the storage."""

    stored: StoredBackups
    selection: Selection
    now: float
    own_repositories: Collection[str]  # other repositories are used only if --from specifies them
    services: Mapping[str, SwarmService]  # all of the cluster, by name
    default_end: float = math.inf  # if the selection has no time
    recorded: Collection[str] = ()  # the volumes for which a restore's repository is not a guess
    identities: Mapping[str, str] = field(default_factory=dict)  # of their live copies, if known
    required: Collection[str] = ()  # the volumes that were asked for by name

    def choose(self, restore: VolumeRestore) -> Choice:
        """Choose one run for a restore's volumes; raises HostError.

        Bind mounts without any snapshot are left out, because earlier releases backed them up only
        on request. That must not keep a service from getting its other volumes back.
        """
        whole = self._choose_all(restore)
        if not self.may_leave_out(whole) or len(whole.missing) == len(restore.volumes):
            return whole
        others = tuple(each for each in restore.volumes if each.name not in whole.missing)
        rest = self._choose_all(replace(restore, volumes=others))
        return whole if rest.missing else replace(rest, left_out=whole.missing)

    def may_leave_out(self, chosen: Choice) -> bool:
        """Whether volumes lack a snapshot, and all are bind mounts that nobody has named."""
        optional = [name for name in chosen.missing if name[0] == "/" and name not in self.required]
        return 0 < len(optional) == len(chosen.missing)

    def _choose_all(self, restore: VolumeRestore) -> Choice:
        """The repository of the machine that last had the volumes is preferred, if it has a run."""
        names = [volume.stored_name for volume in restore.volumes]
        candidates = self._candidates(restore)
        named = [each for each in candidates if self.selection.names(each, restore.names)]
        if restore.repository in self.stored.failures and not named:
            cause = self.stored.failures[restore.repository]
            raise HostError("read the repository", restore.repository, cause)
        own = named or [each for each in candidates if each.repository in self.own_repositories]
        run = self._best_run(own, names, restore.repository)
        if run is not None and any(map(self._is_before_a_move, run.backups.values())):
            run = self._best_run(own, names)
        if run is None:
            return self._without_run(restore, own)
        chosen = [replace(each, backup=run.backups[each.stored_name]) for each in restore.volumes]
        in_time = [each for each in named or candidates if each.taken_at <= self._end]
        ambiguities = [] if self.selection.is_exact else list(map(Ambiguity, self.stored.problems))
        ambiguities += self._future(run, own)
        ambiguities += self._inconsistent(run, in_time)
        for backup in run.backups.values():
            is_in_use = backup.repository == restore.repository
            ambiguities += self._other_volumes(backup, in_time, is_in_use=is_in_use)
            ambiguities += self._much_smaller(backup, in_time)
        skipped = list(self._skipped(run, in_time))
        return Choice(replace(restore, volumes=tuple(chosen)), ambiguities, skipped=skipped)

    def _skipped(self, chosen: Run, backups: Sequence[VolumeBackup]) -> Iterator[Option]:
        own = runs([each for each in backups if each.repository == chosen.repository])
        for run in [each for each in own if each.directories == chosen.directories][-1:]:
            if run.taken_at > chosen.taken_at and not run.is_consistent:
                purpose = f"{_describe(list(run.backups.values()))} instead, which is newer"
                yield Option(purpose, Selection(exact_time(run.taken_at), (run.repository,)))

    @property
    def _end(self) -> float:
        return self.selection.end if self.selection.at else self.default_end

    def _candidates(self, restore: VolumeRestore) -> list[VolumeBackup]:
        """Return the snapshots with the restore's volume names, except other tasks' volumes."""
        names = {volume.stored_name for volume in restore.volumes}
        backups = [each for each in self.stored.volumes if each.volume in names]
        backups = [each for each in backups if self._is_offered(each, restore)]
        users = [self.services[name] for name in restore.services if name in self.services]
        single = {service.name for service in users if is_single(service)}
        if users and not single:
            node = restore.repository.rpartition("-")[0]
            return [each for each in backups if each.node == node]
        if not single or any(volume.former_name for volume in restore.volumes):
            return backups
        others = self.services.keys() - single
        return [
            each
            for each in backups
            if each.repository == restore.repository
            or each.role == "replaced"
            or not each.services
            or not others.issuperset(each.services)
        ]

    def _is_offered(self, backup: VolumeBackup, restore: VolumeRestore) -> bool:
        """Whether a snapshot is a candidate.

        A snapshot with a role must be selected explicitly: a stray copy with --from, and any other
        with its exact time.
        """
        if backup.role in ("replaced", "precopy"):
            return self.selection.is_exact and backup.taken_at == self._end
        if backup.role != "stray" or self.selection.names(backup, restore.names):
            return True
        # The owner may have made that copy the live one, or a move has replaced it.
        is_live = self.identities.get(backup.volume, "") in ("", backup.created)
        is_replaced = not is_live or self._is_before_a_move(backup)
        return backup.repository == restore.repository and not is_replaced

    def _is_before_a_move(self, backup: VolumeBackup) -> bool:
        """Whether a later move shows that another node had the live copy after this snapshot."""
        return any(
            each.role == "precopy" and each.taken_at > backup.taken_at
            for each in self.stored.volumes
            if each.volume == backup.volume and each.repository != backup.repository
            if each.repository in self.own_repositories
        )

    def _best_run(
        self, backups: Sequence[VolumeBackup], names: Collection[str], preferred: str = ""
    ) -> Run | None:
        best = {}
        for repository in {each.repository for each in backups}:
            of_repository = runs([each for each in backups if each.repository == repository])
            whole = [run for run in of_repository if run.backups.keys() >= set(names)]
            if in_time := [run for run in whole if run.taken_at <= self._end]:
                best[repository] = self._last_run(in_time)
        newest = max(best.values(), key=lambda run: (run.taken_at, run.repository), default=None)
        return best.get(preferred, newest)

    def _last_run(self, in_order: Sequence[Run]) -> Run:
        """Return the last run, preferring a recent consistent one.

        Without a time limit, runs are ordered by when they really happened, and not by their
        timestamps, because a clock can be wrong.
        """
        if self._end < math.inf:
            in_order = sorted(in_order, key=lambda run: run.taken_at)
        last = in_order[-1]
        if self.selection.is_exact and last.taken_at == self._end:
            return last
        for run in reversed(in_order):
            is_recent = 0 <= last.taken_at - run.taken_at <= PREFER_CONSISTENT_S
            if run.is_consistent and is_recent and run.directories == last.directories:
                return run
        return last

    def _without_run(self, restore: VolumeRestore, own: Sequence[VolumeBackup]) -> Choice:
        """Return a choice that lists the volumes without a snapshot, and the alternatives."""
        in_time = {each.volume for each in own if each.taken_at <= self._end}
        missing = [each.name for each in restore.volumes if each.stored_name not in in_time]
        names = [volume.stored_name for volume in restore.volumes]
        unlimited = replace(self, selection=Selection(), default_end=math.inf)
        ambiguities = []
        for repository in sorted({each.repository for each in self.stored.volumes}):
            backups = [each for each in self.stored.volumes if each.repository == repository]
            backups = [each for each in backups if each.volume in names and not each.role]
            if run := unlimited._best_run(backups, names):
                ambiguities.append(Ambiguity("", instead=run.backups[names[0]]))
        return Choice(restore, ambiguities, missing or restore.names[1:] or restore.names)

    def _future(self, run: Run, own: Sequence[VolumeBackup]) -> Iterator[Ambiguity]:
        if self.selection.is_exact or not _is_from_future(run.taken_at, self.now):
            return
        name = min(run.backups)
        past = [each for each in own if not _is_from_future(each.taken_at, self.now)]
        other = self._best_run(past, run.backups, run.repository)
        reason = f"the newest backup of {name} is dated {format_time(run.taken_at)}, in the future"
        yield Ambiguity(reason, instead=other.backups[name] if other else None)

    def _inconsistent(self, run: Run, backups: Sequence[VolumeBackup]) -> Iterator[Ambiguity]:
        """The alternative is the last consistent run of the same volumes, however old it is."""
        if self.selection.is_exact or run.is_consistent:
            return
        name = min(name for name, each in run.backups.items() if each.consistency == "inconsistent")
        own = runs([each for each in backups if each.repository == run.repository])
        own = [each for each in own if each.is_consistent and each.directories == run.directories]
        reason = f"{name} was copied while it was being written to, and may be damaged"
        yield Ambiguity(reason, instead=own[-1].backups[name] if own else None)

    def _other_volumes(
        self, chosen: VolumeBackup, backups: Sequence[VolumeBackup], *, is_in_use: bool
    ) -> Iterator[Ambiguity]:
        """Yield an ambiguity for each other volume of the same name, newest snapshot first.

        A restored volume supersedes the volumes that existed before it. A copy that a task created
        on another node, while the recorded node had the volume, is a stray.
        """
        by_directory: dict[tuple[str, str, str], list[VolumeBackup]] = {}
        for backup in backups:
            if backup.volume == chosen.volume:
                by_directory.setdefault(directory_of(backup), []).append(backup)
        own = by_directory.pop(directory_of(chosen), [chosen])
        since, created_at = min(each.taken_at for each in own), _created_at(own)
        others = sorted(by_directory.values(), key=lambda each: -each[-1].taken_at)
        for other in sorted(others, key=lambda each: each[-1].repository != chosen.repository):
            last = other[-1]
            is_same_repository = last.repository == chosen.repository
            is_later = (
                not (is_same_repository or last.is_restored) and _created_at(other) > created_at
            )
            if is_later and is_in_use and chosen.volume in self.recorded:
                continue
            has_ended = is_same_repository or last.taken_at < created_at
            # A move creates the new directory before it takes the last backup of the old one.
            has_moved = last.repository in self.own_repositories and last.taken_at <= since
            is_older = has_ended or ((is_in_use or has_moved) and _created_at(other) < created_at)
            if (self.selection.is_exact and has_ended) or (chosen.is_restored and is_older):
                continue
            if is_same_repository or last.node == chosen.node:
                reason = f"{chosen.volume} on {chosen.node} was recreated"
            else:
                reason = f"both {last.node} and {chosen.node} have had a volume {chosen.volume}"
            yield Ambiguity(reason, since, last)

    def _much_smaller(
        self, chosen: VolumeBackup, backups: Sequence[VolumeBackup]
    ) -> Iterator[Ambiguity]:
        if self.selection.is_exact:
            return
        own = [each for each in backups if directory_of(each) == directory_of(chosen)]
        own = own[: own.index(chosen) + 1] if chosen in own else [*own, chosen]
        larger = [at for at, each in enumerate(own) if is_much_smaller(chosen, each)]
        if larger:
            before, after = own[larger[-1]], own[larger[-1] + 1]
            if chosen.taken_at - max(before.taken_at, after.taken_at) > SHRINK_WARNING_S:
                return
            sizes = f"from {format_size(before.size)} to {format_size(chosen.size)}"
            yield Ambiguity(
                f"{chosen.volume} on {chosen.node} has shrunk {sizes}", after.taken_at, before
            )

    # -- Candidates to offer

    def options(self, choices: Sequence[Choice]) -> list[Option]:
        """Return the candidates for ambiguous choices: the alternatives, then the chosen ones."""
        options: dict[Selection, Option] = {}
        ambiguities = [ambiguity for choice in choices for ambiguity in choice.ambiguities]
        for choice in choices:
            others = [self._restorable(each.instead, choice) for each in choice.ambiguities]
            for backups in filter(None, others):
                backup = backups[0]
                limits = [
                    ambiguity.since
                    for ambiguity in ambiguities
                    if ambiguity.since > backup.taken_at
                ]
                at = self._end_of_round(backup, choice, min(limits, default=math.inf))
                selection = self._selecting(at, [(choice, backup)], len(choices))
                options.setdefault(selection, Option(_describe(backups), selection))
        listed = list(options.values())[:MAX_OPTIONS]
        chosen = [(choice, choice.backups[0]) for choice in choices if choice.backups]
        ambiguous = [(choice, backup) for choice, backup in chosen if choice.ambiguities]
        if not ambiguous:
            return listed
        times = [backup.taken_at for choice in choices for backup in choice.backups]
        times += [each.taken_at for each in self.stored.cluster if each.taken_at <= self._end][-1:]
        newest = self._selecting(max(times), ambiguous, len(choices))
        taken = replace(self, selection=newest).choose(ambiguous[0][0].restore).backups
        purpose = f"{_describe(taken or ambiguous[0][0].backups)} anyway"
        return [*listed, Option(purpose, newest)]

    def _restorable(self, backup: VolumeBackup | None, choice: Choice) -> list[VolumeBackup]:
        """Return this snapshot's run, or an earlier run of its volume if that is incomplete."""
        if backup is None:
            return []
        selection = Selection(exact_time(backup.taken_at), (backup.repository,))
        found = replace(self, selection=selection).choose(choice.restore).backups or [backup]
        return found if directory_of(backup) in map(directory_of, found) else []

    def _end_of_round(self, backup: VolumeBackup, choice: Choice, limit: float) -> float:
        """Return the time of the last other backup that was taken together with this snapshot."""
        names = {volume.stored_name for volume in choice.restore.volumes}
        limit = min(limit, backup.taken_at + SAME_ROUND_S)
        others = [each.taken_at for each in self.stored.cluster]
        for each in self.stored.volumes:
            if each.volume not in names or each.repository != backup.repository:
                others.append(each.taken_at)
            elif each.volume == backup.volume and each.taken_at > backup.taken_at:
                limit = min(limit, each.taken_at)
        return max([backup.taken_at, *(at for at in others if at < limit)])

    def _selecting(
        self, at: float, wanted: Sequence[tuple[Choice, VolumeBackup]], restores: int
    ) -> Selection:
        """Return the options that select these snapshots: this time, and --from if necessary.

        An inconsistent snapshot is selected only by its own exact time.
        """
        for time_ in dict.fromkeys([at, *(backup.taken_at for _, backup in wanted)]):
            selection = replace(self.selection, at=exact_time(time_))
            for choice, backup in wanted:
                again = replace(self, selection=selection).choose(choice.restore)
                if again.ambiguities or backup not in again.backups:
                    volume = f":{choice.restore.names[0]}" if restores > 1 else ""
                    others = [s for s in selection.sources if self._is_for_others(s, choice)]
                    sources = (*others, f"{backup.repository}{volume}")
                    selection = replace(selection, sources=sources)
            chooser = replace(self, selection=selection)
            if all(backup in chooser.choose(each.restore).backups for each, backup in wanted):
                break
        return selection

    def _is_for_others(self, source: str, choice: Choice) -> bool:
        alone, names = Selection(sources=(source,)), choice.restore.names
        backups = self._candidates(choice.restore)
        return not any(alone.names(backup, names) for backup in backups)


def left_out_lines(choices: Iterable[Choice]) -> Iterator[str]:
    for name in dict.fromkeys(name for each in choices for name in each.left_out):
        yield f"There is no backup of the bind mount {name} from that time, so it is not restored."


def alternatives_for_missing(
    chosen: Choice, selection: Selection
) -> Iterator[tuple[str, list[str]]]:
    """Yield a description and options for each way to proceed if volumes have no snapshot."""
    restore = chosen.restore
    node = ["--node", restore.node] if restore.node else []
    others = sorted(
        filter(None, (each.instead for each in chosen.ambiguities)), key=lambda b: -b.taken_at
    )
    for backup in others[:MAX_OPTIONS]:
        other = Selection(exact_time(backup.taken_at), (backup.repository,))
        yield f"To restore {_describe([backup])}:", [*other.words, *node]
    if len(chosen.missing) < len(restore.volumes):
        words = [word for name in chosen.missing for word in ("--keep", name)]
        yield f"To restore all but {' and '.join(chosen.missing)}:", [*selection.words, *words]
    elif restore.services:
        yield "To let its service start as it is:", ["--empty"]


def missing_text(chosen: Choice, selection: Selection, command: Sequence[str]) -> list[Line]:
    """Return the refusal for volumes without a backup; `command` is as for `refusal`."""
    when = f" up to {selection.at}" if selection.at else ""
    has_others = len(chosen.missing) < len(chosen.restore.volumes)
    together = " from the same time as the others" if has_others else ""
    stored_names = {each.name: each.stored_name for each in chosen.restore.volumes}
    names = " and ".join(stored_names.get(name, name) for name in chosen.missing)
    lines: list[Line] = [f"nothing was changed: there is no backup of {names}{when}{together}"]
    for purpose, words in alternatives_for_missing(chosen, selection):
        start = command[:4] if words == ["--empty"] else command  # it allows no other option
        end = words[: words.index("--node")] if "--node" in set(command) & set(words) else words
        lines += [purpose, Fix(shell_command(*start, *end))]
    return lines


def _created_at(backups: Sequence[VolumeBackup]) -> float:
    """Return when these snapshots' volume was created, or else the time of its first snapshot."""
    first = min(backup.taken_at for backup in backups)
    with contextlib.suppress(ValueError):
        if float(backups[0].created) >= 1:  # some file systems do not record it
            return min(float(backups[0].created), first)
    return first


def _describe(backups: Sequence[VolumeBackup]) -> str:
    names, first = " and ".join(each.volume for each in backups), backups[0]
    sizes = [each.size for each in backups]
    size = f" ({format_size(sum(sizes))})" if min(sizes) >= 0 else ""
    remark = ", NOT consistent" * any(each.consistency == "inconsistent" for each in backups)
    remark += ", a stray copy" * (first.role == "stray")
    return f"{names} as backed up on {first.node} on {format_time(first.taken_at)}{size}{remark}"


def check_sources(stored: StoredBackups, selection: Selection) -> None:
    """Raise UsageError for a --from source without backups, which would otherwise be ignored."""
    known = {each.lineage for each in stored.cluster} | set(stored.failures)
    known |= {name for each in stored.volumes for name in (each.node, each.repository)}
    for source in selection.sources:
        if source.partition(":")[0].lower() not in known:
            names = ", ".join(sorted(filter(None, known))) or "none"
            raise UsageError(f"--from {source} matches no backup; these have backups: {names}")
