"""Runs the step `engine` alone inside a machine, to its end. Not part of the program.

`/run/driver/node.yaml` is the spec. It prints one JSON object: what `converge` returns, the changes
that were made, and the machine as it is then (`report`).

    DIE_AFTER=2     in the environment: die by SIGKILL after the second change
    DEADLINE_S=5    in the environment: an Engine may take 5 seconds to start
    ask FILE        as arguments: do nothing, but print what the Engine's program says of a file of
                    options
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cycle import apply_change, run_cycle
from nodeagent.agent.steps import engine, engine_state
from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.machine import systemd
from nodeagent.machine.local_host import local_host
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec
from nodeagent.spec.spec import NodeSpec

SPEC = Path("/run/driver/node.yaml")
PAUSE_S = 0.1  # between two cycles
MAX_CYCLES = 1200  # with their pauses, more than an Engine's start may take
MAX_FAILURES = 4  # cycles that fail with the same message: it will not get better by itself
STARTING = "7d4958e842da4a758f6c1cdc7b36dcc5"  # systemd: SD_MESSAGE_UNIT_STARTING


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def starts() -> int:
    """How often the Engine has begun to start in this boot, whoever started it."""
    output_of("journalctl", "--sync")
    matches = (f"UNIT={paths.ENGINE_UNIT}", f"MESSAGE_ID={STARTING}")
    return len(output_of("journalctl", "-b", "-q", "-o", "cat", *matches).splitlines())


def observe(node: NodeSpec, host: Host) -> engine_state.EngineState:
    """What the step observes, but for DNS servers: their own step does not run here."""
    return replace(engine_state.observe(node, host), dns=())


def converge(host: Host, node: NodeSpec, apply: Callable[[Change, Host], None]) -> dict[str, str]:
    """Run the step until it is done, blocked, or fails for good; return how it ended.

    Its state is `endless` if that is not so after `MAX_CYCLES`.
    """
    step = replace(engine.STEP, requires=(), observe=observe)
    message = ""
    repeated = 0  # how many cycles in a row have ended with this message
    for _ in range(MAX_CYCLES):
        (result,) = run_cycle(node, host, (step,), lambda _: None, apply).results
        repeated = repeated + 1 if result.message == message else 1
        message = result.message
        fails_for_good = result.state == "failing" and repeated == MAX_FAILURES
        if result.state in ("done", "blocked") or fails_for_good:
            return {"state": result.state, "sentence": result.message, "fix": result.fix}
        host.clock.wait(PAUSE_S)
    return {"state": "endless", "sentence": message, "fix": ""}


def report(host: Host) -> dict[str, object]:
    """The Engine's files, unit and options as they are on the machine now."""
    unit = host.systemd.unit(paths.ENGINE_UNIT)
    try:
        info = host.engine.info() if unit.is_active else None
    except HostError:
        info = None
    directory = paths.DAEMON_JSON.parent
    return {
        "record": host.files.read(paths.ENGINE_RECORD),
        "original": host.files.read(paths.ORIGINAL_DAEMON_JSON),
        "pending": host.files.read(paths.ENGINE_RESTART_PENDING),
        "beside": sorted(path.name for path in directory.iterdir()) if directory.is_dir() else [],
        "active": unit.active,
        "invocation": unit.invocation,
        "starts": starts(),
        "shown": dict(info.options) if info else None,
    }


def main() -> int:
    host = local_host()
    if sys.argv[1:2] == ["ask"]:
        unit = host.systemd.unit(paths.ENGINE_UNIT)
        refusal = host.engine_program.validation_error(Path(sys.argv[2]), unit.command)
        print(json.dumps({"refusal": refusal}))
        return 0
    os.environ["WATCHDOG_USEC"] = "60000000"  # for the agent's timeouts
    if "DEADLINE_S" in os.environ:
        engine_state.START_DEADLINE_S = systemd.START_TIMEOUT_S = int(os.environ["DEADLINE_S"])
    changes: list[str] = []
    changes_left = int(os.environ.get("DIE_AFTER", "-1"))  # until it dies; never if negative

    def apply(change: Change, host: Host) -> None:
        nonlocal changes_left
        apply_change(change, host)
        changes.append(str(change))
        changes_left -= 1
        if changes_left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    result: dict[str, object]
    try:
        node = NodeSpec(spec.load(SPEC, spec.Spec))
    except SpecError as error:
        result = {"state": "refused", "sentence": str(error), "fix": ""}
    else:
        result = {**converge(host, node, apply)}
        result["changes"] = changes.copy()
        changes.clear()
        converge(host, node, apply)  # once more: a step that is done has nothing to change
        result["again"] = changes
    print(json.dumps({**result, **report(host)}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
