"""Compiles a release's modules: the agent cannot write to /opt, and would do it at every start.

That takes longer than all else of `install`. So a new machine compiles only what every agent
loads before it starts one, and the rest with what the agent leaves of the processors.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import StartTransientUnit
from nodeagent.errors import HostError
from nodeagent.machine.protocols import Host

#: Of the folders in `nodeagent`. Most libraries are loaded by `install`, which compiles them.
AGENTS_FOLDERS = ("agent", "converge", "features", "steps")


def compile_agent(host: Host, packages: Path) -> None:
    """Compile what every agent loads; `packages` is the directory that has `nodeagent`."""
    for folder in AGENTS_FOLDERS:
        host.files.compile(packages / "nodeagent" / folder)


def compile_beside(host: Host, python: str, packages: Path) -> None:
    """Have all that is left compiled, and do not wait for it; the verb `picture` makes up."""
    command = (python, "-IS", "-m", "compileall", "-qq", str(packages))
    # The weight counts where systemd gives each unit its share of the processors, else Nice does.
    idle = ("CPUWeight=1", "Nice=19")
    lenient = "SuccessExitStatus=1"  # compileall's, when it has had to leave a module out
    purpose = "compile its modules"
    try:
        StartTransientUnit(
            paths.COMPILE_UNIT, purpose, command, (*idle, lenient), waits=False
        ).apply(host)
    except HostError:
        host.files.compile(packages)
