"""Checks that containerd has the socket which the Engine is configured to use."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.engine.findings import BROKEN_WITHOUT_ENGINE
from nodeagent.diagnose.engine.read_unit import ENGINE_SERVICE
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check


def _check_containerd(facts: Facts) -> Iterator[Finding]:
    """Find a containerd that runs without the socket that the Engine is configured to use.

    The Engine then starts no containers, and waits for the socket at its next start.
    """
    unit = facts[ENGINE_SERVICE]
    socket = unit["containerd"]
    if socket and facts.is_active(paths.CONTAINERD_UNIT) and not unit["has_containerd"]:
        path = shlex.quote(socket)
        yield failure(
            cause=f"{socket} is gone, although {paths.CONTAINERD_UNIT} runs",
            evidence=(f"dockerd --containerd={socket}",),
            # Containers keep running, and the Engine finds the new socket by itself. Docker creates
            # a directory at that path if a container mounts the socket while it is gone.
            fix=(f"[ ! -d {path} ] || rmdir {path} && systemctl restart {paths.CONTAINERD_UNIT}",),
            explains=(*BROKEN_WITHOUT_ENGINE, "consul.*"),
        )


CHECKS = (
    post_startup_check(
        "eng.containerd", "engine", "containerd runs, and its socket is there", _check_containerd
    ),
)
