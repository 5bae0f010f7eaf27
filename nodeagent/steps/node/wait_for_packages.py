"""Steps that wait for the packages of a new machine.

User-data's script installs the agent while apt installs the Engine (data/cloud-init/bootstrap.py).
Keys, Consul, its election and a worker's admission need no Engine, and go ahead. The script keeps a
file locked meanwhile, and removes it when apt has succeeded. So after a power cut no Engine is
started that is only half there.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from nodeagent import paths
from nodeagent.converge.plan import Plan, Step, block, wait
from nodeagent.errors import HostError
from nodeagent.machine.protocols import Files, Host, glance
from nodeagent.spec.spec import Spec


def _wait_or_block(files: Files) -> Plan | None:
    """Return what a step says whose packages are not all there yet; None once they are."""
    is_at_work = files.is_held(paths.PACKAGES_PENDING)
    if not files.exists(paths.PACKAGES_PENDING):
        return None
    has_cloud_init = files.exists(paths.CLOUD_INIT_ENABLED)
    is_still_to_run = has_cloud_init and not files.exists(paths.CLOUD_INIT_RESULT)
    if is_at_work or is_still_to_run:
        return wait("apt to install this machine's packages")
    return block(
        "apt has not finished installing this machine's packages",
        fix=f"sh {paths.CLOUD_INIT_SCRIPT}",
    )


def after_packages(step: Step) -> Step:
    """Return a step that changes nothing until the packages are there.

    Where apt has failed, the node may have worked before: what it had changed can be undone.
    """

    def observe(spec: Spec, host: Host) -> tuple[Plan | None, Any]:
        unfinished = _wait_or_block(host.files)
        if unfinished is not None and unfinished.waits_for:
            return unfinished, None
        if not host.systemd.unit(paths.ENGINE_UNIT).exists:
            host = glance(host)  # apt may have ended since this round first looked at the units
        try:
            return unfinished, step.observe(spec, host)
        except HostError:
            if unfinished is None:
                raise
            return unfinished, None  # a program that is half there

    def diff(spec: Spec, state: tuple[Plan | None, Any]) -> Plan:
        unfinished, own_state = state
        return unfinished or step.diff(spec, own_state)

    def undo(spec: Spec, state: tuple[Plan | None, Any]) -> Plan:
        unfinished, own_state = state
        assert step.undo is not None
        if unfinished is not None and own_state is None:
            return unfinished
        return step.undo(spec, own_state)

    return replace(step, observe=observe, diff=diff, undo=undo if step.undo else None)
