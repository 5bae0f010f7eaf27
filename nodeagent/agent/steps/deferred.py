"""Wrappers that hold a step back while apt installs packages, or on an adopted node."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Generic, cast

from nodeagent.agent.converge.plan import Observed, Plan, Step, block, done, wait
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact, safe_line
from nodeagent.machine.host_wrappers import cached_host
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.spec.spec import NodeSpec

APT_POLL_S = 3.0  # rounds would take CPU time from apt, whose exit wakes the agent anyway
MAX_FAILURE_LENGTH = 300  # with the fix, that fits into a status
ADOPTED_META_KEY = "adopted"  # a key in the service metadata of such a node


@frozen_dataclass
class PackagesState(Generic[Observed]):
    """The state of a step that `after_packages` has wrapped."""

    unfinished: Plan | None  # a wait or a block, as long as apt has not succeeded
    step_state: Observed | None  # None: it cannot be observed before that


@frozen_dataclass
class DeferredState(Generic[Observed]):
    """The state of a step that `defer_while_as_found` has wrapped."""

    is_as_found: bool
    step_state: Observed


# -- Waiting for apt


def _check_packages(files: Files) -> Plan | None:
    """Return a wait or a block while apt has not installed the packages; None once it has."""
    is_apt_running = files.is_locked(paths.PACKAGES_PENDING)
    if not files.exists(paths.PACKAGES_PENDING):
        return None
    has_cloud_init = files.exists(paths.CLOUD_INIT_ENABLED)
    is_still_to_run = has_cloud_init and not files.exists(paths.CLOUD_INIT_RESULT)
    if is_apt_running or is_still_to_run:
        errors = re.findall(r"^E: .*", files.read(paths.PACKAGES_PENDING) or "", re.MULTILINE)
        cause = f", which is retrying after: {safe_line(redact(errors[0]))}" if errors else ""
        return wait("apt to install this machine's packages", private=cause, poll_s=APT_POLL_S)
    failures = re.findall(r"^Failed: (.*)", files.read(paths.PACKAGES_PENDING) or "", re.MULTILINE)
    cause = f": {safe_line(failures[0], MAX_FAILURE_LENGTH)}" if failures else ""
    return block(
        f"apt has not finished installing this machine's packages{cause}",
        fix=f"sh {paths.CLOUD_INIT_SCRIPT}",
    )


def after_packages(step: Step[Observed]) -> Step[PackagesState[Observed]]:
    """Wrap a step so that it changes nothing until the packages are installed.

    If apt has failed, the node may have worked before, so the step's changes can still be undone.

    The script in user-data installs the agent while apt installs the Engine
    (data/cloud-init/bootstrap.py). Keys, Consul, its election and a worker's admission need no
    Engine, and go ahead. The script keeps a file locked meanwhile, and removes it when apt has
    succeeded. So a half-installed Engine is never started after a power cut.
    """

    def observe(spec: NodeSpec, host: Host) -> PackagesState[Observed]:
        unfinished = _check_packages(host.files)
        if unfinished is not None and unfinished.waits_for:
            return PackagesState(unfinished, None)
        if not host.systemd.unit(paths.ENGINE_UNIT).exists:
            host = cached_host(host)  # apt may have ended since this round first read the units
        try:
            return PackagesState(unfinished, step.observe(spec, host))
        except HostError:
            if unfinished is None:
                raise
            return PackagesState(unfinished, None)  # a package is only half installed

    def diff(spec: NodeSpec, state: PackagesState[Observed]) -> Plan:
        return state.unfinished or step.diff(spec, cast(Observed, state.step_state))

    def undo(spec: NodeSpec, state: PackagesState[Observed]) -> Plan:
        assert step.undo is not None
        if state.unfinished is not None and state.step_state is None:
            return state.unfinished
        return step.undo(spec, cast(Observed, state.step_state))

    return step.wrap(observe, diff, undo)


# -- Adopted nodes


def defer_while_as_found(
    step: Step[Observed], as_found: Callable[[NodeSpec, Observed], Plan] | None = None
) -> Step[DeferredState[Observed]]:
    """Wrap a step so that, on an adopted node, it reverts its changes and makes none.

    That lasts until `nodeagent adopt --options`. Until then, `as_found` returns the step's plan.

    An adopted node's Engine was in its Swarm before nodeagent was installed (`nodeagent adopt`).
    That Swarm belongs to the owner: a server records it as the cluster's Swarm, and `reset` does
    not leave it. At first the node also stays *as found*: steps that would restart the Engine, or
    change what containers can reach, only report that they have work to do. The owner can end that
    state, and return to it.
    """

    def observe(spec: NodeSpec, host: Host) -> DeferredState[Observed]:
        adoption = Adoption.read(host.files)
        is_as_found = adoption is not None and adoption.is_as_found
        return DeferredState(is_as_found, step.observe(spec, host))

    def diff(spec: NodeSpec, state: DeferredState[Observed]) -> Plan:
        if not state.is_as_found:
            return step.diff(spec, state.step_state)
        undo_plan = undo(spec, state)
        if not undo_plan.is_done:
            return undo_plan
        if as_found is not None:
            return as_found(spec, state.step_state)
        plan = step.diff(spec, state.step_state)
        return plan if plan.is_done else done("as found, until `nodeagent adopt --options`")

    def undo(spec: NodeSpec, state: DeferredState[Observed]) -> Plan:
        return step.undo(spec, state.step_state) if step.undo else done("")

    return step.wrap(observe, diff, undo)
