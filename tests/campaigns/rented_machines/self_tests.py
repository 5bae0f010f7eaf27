"""Waits for the result of a node's self-test, as its agent reports it."""

from __future__ import annotations

from typing import Any

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine


def wait_self_test(machine: Machine, code: str) -> dict[str, Any]:
    """Return the step `containers` once it has this reason code, on a node that is ready."""

    def has_code() -> dict[str, Any] | Waiting:
        status = cluster.status(machine)
        step = status["steps"]["containers"]
        return step if (status["state"], step["code"]) == ("ready", code) else Waiting(step)

    return wait_until(has_code, 300, f"the self-test's code to be {code!r}")
