"""The records that nodes and servers keep about updates.

- `UpdateJobState`: what nodeagent-update.service has found and done here (`paths.UPDATES`).
- `UpdateReport`: what a node reports of that to the servers, in Consul at `nodes/NODE/updates`.
- `UpdateSlot`: which node is being updated, at `worker/updates`, where only servers can write.
  All workers read it, so it quotes no error.
- `ServicesBeforeUpdate`: what that slot has to wait for, at `maintenance/update`.

Each is JSON. Root on a worker can write anything into that worker's report, so its texts are cut to
a few short lines when it is read.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from typing import Annotated

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import version_numbers

OLDEST_RELEASE = "0.7.0"  # that can run in one cluster with this release
FORCED_SUFFIX = " force"  # ends a request of `nodeagent update --now --force`
_MAX_LINES = 100
_MAX_LINE_LENGTH = 200


@frozen_dataclass
class UpdateHistoryEntry:
    """One update of a machine, for `nodeagent timeline`; times are in s since 1970."""

    slot_number: Annotated[int, json_records.Key("turn")]
    began_at: Annotated[float, json_records.Key("began")]
    # Such as `docker.io 26.1.5 to 28.5.2`.
    installed: Annotated[tuple[str, ...], json_records.Key("made")]
    ended_at: Annotated[float, json_records.Key("ended")]  # 0: it is running, or was interrupted
    error: str


@frozen_dataclass(kw_only=True)
class UpdateJobState:
    """The results of nodeagent-update.service on this machine. Nothing else writes the file."""

    checked_at: Annotated[float, json_records.Key("looked")]  # for updates, in s since 1970
    due: tuple[str, ...]
    held: tuple[str, ...] = ()  # updates that are held back until the owner acts
    stops_containers: bool  # whether installing the due updates stops containers
    # Why the last check for updates failed.
    check_error: Annotated[str, json_records.Key("trouble")]
    retry_after_s: float = 0.0  # the Retry-After of that failure
    # The number of the last slot that it has used.
    last_slot: Annotated[int, json_records.Key("turn")]
    check_serial: Annotated[int, json_records.Key("look")] = 0  # of the slot, as of the last check
    # The id of the boot in which an update has made a reboot necessary; "" for none.
    boot_needing_reboot: Annotated[str, json_records.Key("reboot_in")]
    history: tuple[UpdateHistoryEntry, ...]

    def dump(self) -> str:
        return json_records.dump(self) + "\n"

    @classmethod
    def parse(cls, text: str | None) -> UpdateJobState:
        """Read what `dump` returned; NEVER_RUN for a file that is missing or damaged."""
        state = json_records.parse(cls, text)
        if state is None:
            return NEVER_RUN
        history = tuple(
            replace(
                update, installed=_short_lines(update.installed), error=_short_line(update.error)
            )
            for update in state.history
        )
        return replace(
            state,
            due=_short_lines(state.due),
            held=_short_lines(state.held),
            check_error=_short_line(state.check_error),
            history=history,
        )


NEVER_RUN = UpdateJobState(
    checked_at=0.0,
    due=(),
    stops_containers=False,
    check_error="",
    last_slot=0,
    boot_needing_reboot="",
    history=(),
)


@frozen_dataclass
class UpdateReport:
    """What a node reports of its updates to the servers."""

    due: tuple[str, ...]
    stops_containers: bool
    is_window_open: Annotated[bool, json_records.Key("is_open")]  # by the node's own clock
    request: str  # set by `nodeagent update --now` on the node, to a new text each time
    # The slot's `check_serial` at the node's last check.
    check_serial: Annotated[int, json_records.Key("look")]
    # The number of the last slot that the node has finished.
    finished_slot: Annotated[int, json_records.Key("ended")]
    error: str  # why the update in that slot failed

    def dump(self) -> str:
        return json_records.dump(self)

    @classmethod
    def parse(cls, text: str) -> UpdateReport | None:
        """Read what `dump` returned; None for anything else."""
        report = json_records.parse(cls, text)
        if report is None:
            return None
        return replace(
            report,
            due=_short_lines(report.due),
            request=_short_line(report.request),
            error=_short_line(report.error),
        )


@frozen_dataclass
class UpdateSlot:
    """Which node is being updated, and in which phase. The phases are:

    - "": the slot is free.
    - `drain`: the node's tasks are moved to other nodes.
    - `update`: the node updates itself, and reboots if necessary.
    - `return`: the node's availability is restored, and the services come up again.
    - `failed`: no other node is updated until an operator requests updates again.
    """

    number: int = 0  # of the current slot, or of the last one
    node: str = ""
    phase: str = ""  # not a Literal: an unknown phase of a newer release must not free the slot
    since: float = 0.0  # when the slot began, in s since 1970
    availability: str = ""  # the Swarm availability to restore; "": the node is not drained
    # In the Swarm, when the slot began.
    missing_tasks: Annotated[int, json_records.Key("lacking")] = 0
    problem: Annotated[str, json_records.Key("trouble")] = ""  # why no other node is updated
    requests: Mapping[str, str] = field(default_factory=dict)  # those accepted, by node
    # The nodes whose requests have yet to be fulfilled.
    requesting_nodes: Annotated[tuple[str, ...], json_records.Key("asking")] = ()
    # Incremented whenever all nodes should check for updates.
    check_serial: Annotated[int, json_records.Key("look")] = 0
    is_forced: bool = False  # the node is drained even if services have data there
    release: str = ""  # the newest nodeagent that a server offers to all, as `VERSION SHA256`
    returned_at: float = 0.0  # when the phase `return` began, in s since 1970

    def dump(self) -> str:
        return json_records.dump(self)

    @classmethod
    def parse(cls, text: str) -> UpdateSlot:
        """Read what `dump` returned, in any release; anything else counts as a free slot."""
        return json_records.parse(cls, text) or cls()


@frozen_dataclass
class ServicesBeforeUpdate:
    """The services that were up when a slot began."""

    slot_number: int
    service_ids: tuple[str, ...]


def is_too_old(version: str) -> bool:
    """Whether a version of nodeagent is below OLDEST_RELEASE; False if it is unknown."""
    return () < version_numbers(version) < version_numbers(OLDEST_RELEASE)


def _short_line(text: str) -> str:
    return one_line(text[:_MAX_LINE_LENGTH])


def _short_lines(texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(_short_line(text) for text in texts[:_MAX_LINES])
