"""What the findings about the Engine share: which checks they require and explain, and fixes."""

from __future__ import annotations

from nodeagent.diagnose.engine.read_unit import is_engine_running
from nodeagent.shared.findings import Facts

Commands = tuple[str, ...]  # of a fix, to be copied into a shell
RESTART_ENGINE = ("systemctl restart docker.service",)
START_ENGINE = (
    "systemctl reset-failed docker.service",
    *RESTART_ENGINE,
)  # even after the start limit
RESUME_AND_APPLY = ("nodeagent resume", "nodeagent apply")  # has the agent restore its own files
REQUIRES_SOCKET = ("eng.socket",)  # for the checks of a running Engine's answers
REQUIRES_ENGINE = ("unit.docker", "eng.socket")  # for the checks in later layers that query it
# The checks that fail on a node that cannot take part in its Swarm.
BROKEN_WITHOUT_SWARM = ("swarm.*", "ag.status")

# The checks that fail when the Engine does not run: not eng.cfg.*, which is about daemon.json.
BROKEN_WITHOUT_ENGINE = ("unit.docker", "eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")


def with_start_if_down(facts: Facts, commands: Commands) -> Commands:
    """Return the commands of a fix, followed by those that start the Engine if it is down.

    A running Engine is left alone, because a restart would take it down if the cause were still
    there. Once the file is valid, eng.cfg.drift advises the restart that the new options need.
    """
    if is_engine_running(facts):
        return commands
    return (*commands, *START_ENGINE)
