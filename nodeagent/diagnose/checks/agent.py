"""Checks of the agent: whether it does its work, and what it says where it cannot.

The agent writes its status as it goes through its steps, and some of these read it. The others
judge what it cannot say itself: that it hangs or is missing, or that anybody can read its keys.

They come last in the order of blame. An agent that waits is nearly always the consequence of
something that an earlier check has found and explains; ag.status speaks where nothing else did.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent import paths
from nodeagent.diagnose.facts import since_boot_s
from nodeagent.diagnose.facts.preconditions import CLOCK, SPEC, STATUS, UNITS, AgentStatus
from nodeagent.diagnose.facts.steps import STEPS, StepRow
from nodeagent.diagnose.facts.units import AGENT, CHANGEABLE, PRIVATE, UNIT_LOGS
from nodeagent.diagnose.findings import Check, Facts, Finding, note, settling, warning
from nodeagent.diagnose.step_findings import STEP_LAYERS, all_steps, is_paused

SETTLED_S = 60.0  # `install` restarts the agent by then
STUCK_S = 120.0  # for as long the agent may wait for the same thing
SILENT_S = 90.0  # WatchdogSec= is 60, and ending it takes a while


def _unit(facts: Facts) -> dict[str, str]:
    return facts[UNITS].get(paths.AGENT_UNIT, {})


def _runs(facts: Facts) -> bool:
    return _unit(facts).get("ActiveState") == "active"


def _program(facts: Facts) -> Iterator[Finding]:
    """systemd reports both as the exit status 203 of the unit, which says little."""
    agent = facts[AGENT]
    if not agent["has_program"]:
        yield Finding(
            cause=f"the program is not there: {paths.LAUNCHER} is missing",
            fix=("nodeagent install",),
            explains=("unit.agent", "ag.*"),
        )
    elif not agent["is_executable"]:
        yield Finding(
            cause=f"{paths.LAUNCHER} cannot be executed",
            fix=(f"chmod 755 {paths.LAUNCHER}", "systemctl restart nodeagent"),
            explains=("unit.agent", "ag.*"),
        )


def _secrets(facts: Facts) -> Iterator[Finding]:
    """Whoever can read one of these files can join the cluster, or read all that it holds."""
    spec_directory = str(paths.SPEC.parent)
    readable = {}
    foreign = []
    for path, (mode, owner) in facts[PRIVATE].items():
        if owner != 0:
            foreign.append(path)
        # The directory of the spec may be listed: the files in it have modes of their own.
        rights_of_others = mode & 0o077
        is_listed_only = path == spec_directory and rights_of_others == 0o055
        if rights_of_others and not is_listed_only:
            readable[path] = mode
    if readable:
        yield Finding(
            cause=f"{next(iter(readable))} can be read by users other than root: it holds keys",
            evidence=tuple(f"stat {path}: mode {mode:o}" for path, mode in readable.items()),
            fix=tuple(f"chmod go= {path}" for path in readable),
            explains=("ag.status",),
        )
    elif foreign:
        yield Finding(
            cause=f"{foreign[0]} does not belong to root",
            fix=tuple(f"chown root: {path}" for path in foreign),
        )


def _paused(facts: Facts) -> Iterator[Finding]:
    """For information only: somebody asked for it with `nodeagent pause`."""
    reason = facts[STATUS].get("paused")
    if reason:
        yield note(
            cause=f"the agent changes nothing here: {reason}",
            fix=("nodeagent resume",),
        )


def _lock(facts: Facts) -> Iterator[Finding]:
    """Find another process that has the agent's lock while the agent waits for it.

    Commands such as `nodeagent apply` take the lock for a round, so that alone is no fault.
    """
    holder = facts[AGENT]["lock_holder"]
    agent_pid = int(_unit(facts).get("MainPID") or 0)
    is_waiting = facts[STATUS].get("code") == "locked-by-other-process"
    if is_waiting and holder and holder["pid"] != agent_pid:
        yield Finding(
            cause=f"process {holder['pid']} holds the agent's lock: {holder['command'][:60]}",
            evidence=(f"/proc/locks: {paths.LOCK}",),
            fix=(f"ps -fp {holder['pid']}",),
            explains=("ag.status",),
        )


def _silent(facts: Facts) -> Iterator[Finding]:
    """The status file is in /run, so there is none after a boot until the agent writes it."""
    if _runs(facts) and not facts[STATUS]:
        yield Finding(
            cause="the agent runs and has written no status since this machine booted",
            evidence=(f"{paths.STATUS} is not there",),
            fix=("journalctl -b -u nodeagent",),
        )


def _files(facts: Facts) -> Iterator[Finding]:
    """Find what was changed in the files that `install` has written, and who else could do that."""
    steps: list[StepRow] = facts.newer(STEPS.name, [])
    for step in steps:
        if step["name"] == "install":
            yield Finding(
                cause=f"a file of nodeagent's own is not as it was installed: {step['sentence']}",
                evidence=("nodeagent install puts it right, and leaves spec and state alone",),
                fix=(step["fix"],),
                explains=("unit.network", "unit.agent", "unit.systemengine", "unit.consul"),
                lasts=True,
                layer="host",  # a unit that is empty is masked for systemd, for one
            )
    for path, (mode, owner) in facts.newer(CHANGEABLE.name, {}).items():
        fix = f"chown root:root {path}" if owner else f"chmod go-w {path}"
        # A warning: where a group has root alone, 0664 is harmless and common.
        yield warning(
            cause=f"{path} can be changed by users other than root",
            evidence=(f"stat {path}: mode {mode:o}, uid {owner}",),
            fix=(fix,),
            lasts=True,
        )


def _status(facts: Facts) -> Iterator[Finding]:
    """Report the first step that does not get on, in the step's own words.

    What blocks needs an operator, so it is reported at once. What a step waits for, or what failed,
    may pass: it is reported when the agent's last status shows that it has lasted.
    """
    steps = _open_steps(facts)
    for step in steps:
        if step["state"] == "blocked":
            if step["name"] == "secrets" and any(_secrets(facts)):
                return  # that check says the same, and how to mend it
            yield Finding(
                cause=f"blocked at {step['name']}: {step['sentence']}"[:200],
                evidence=("nodeagent plan", *_origin(facts, step["name"])),
                fix=(step["fix"],) if step["fix"] else (),
                lasts=_runs(facts),  # before the agent's start, it may only lack the network
                layer=STEP_LAYERS.get(step["name"], ""),
            )
            return
    if is_paused(facts):
        yield from _due_on_paused_node(steps)
        return
    status = facts[STATUS]
    if status.get("state") in (None, "ready", "paused"):
        return
    stuck_s = _stuck_s(status, facts[CLOCK]["now"])
    if stuck_s > STUCK_S:
        open_steps = [
            f"step {step['name']}: {step['state']}: {step['sentence']}"[:200] for step in steps
        ]
        sentence = status.get("sentence", "")
        if steps:
            sentence = f"{steps[0]['state']} at {steps[0]['name']}: {steps[0]['sentence']}"
        yield Finding(
            cause=f"cause unknown; for {stuck_s:.0f} s the agent says: {sentence}"[:200],
            evidence=(*open_steps, *_last_words(facts)),
            fix=("journalctl -b -u nodeagent", "nodeagent plan"),
            confidence="possible",
        )


def _last_words(facts: Facts) -> list[str]:
    """Return the last line of each daemon that does not run."""
    logs = facts.known(UNIT_LOGS) or {}
    return [f"{unit}: {lines[-1]}"[:200] for unit, lines in logs.items() if lines]


def _origin(facts: Facts, step: str) -> tuple[str, ...]:
    """Return what has the agent take the step `role`: only a changed spec does."""
    if step == "role":
        return (f"{paths.SPEC}: role: {facts[SPEC].get('role')}",)
    return ()


def _due_on_paused_node(steps: list[StepRow]) -> Iterator[Finding]:
    """A paused agent leaves the node as it is, so what is not as it should be stays like that."""
    if steps and steps[0]["state"] == "due":
        name = steps[0]["name"]
        yield warning(
            cause=f"the agent is paused, and {name} is due: {steps[0]['sentence']}"[:200],
            evidence=("nodeagent plan",),
            fix=("nodeagent resume",),
            layer=STEP_LAYERS.get(name, ""),
        )


def _open_steps(facts: Facts) -> list[StepRow]:
    """Return the steps that are neither done nor held."""
    open_steps = []
    for step in all_steps(facts):
        if step["state"] not in ("done", "held") and step["name"] != "install":
            open_steps.append(step)
    return open_steps


def _stuck_s(status: AgentStatus, now: float) -> float:
    """Return for how long the agent has not got on, by its status."""
    updated_at = float(status.get("updated") or 0)
    if status.get("ready_s") is not None:
        return now - updated_at
    # It never got there, and what it waits for may change all the time.
    began_at = float(status.get("began") or 0)
    return now - min(updated_at, began_at)


def _watchdog(facts: Facts) -> Iterator[Finding]:
    """Find an agent that hangs, and that systemd has not ended.

    The agent tells systemd regularly that it is alive. The unit's WatchdogSec= has systemd end it
    when it does not; here neither has happened.
    """
    last_sign_s = since_boot_s(_unit(facts), "Watchdog")
    silent_s = facts[CLOCK]["uptime_s"] - last_sign_s
    if _runs(facts) and last_sign_s and silent_s > SILENT_S:
        yield Finding(
            cause=f"the agent hangs: no watchdog signal for {silent_s:.0f} s",
            evidence=(f"systemctl show {paths.AGENT_UNIT}: WatchdogTimestampMonotonic",),
            fix=("systemctl restart nodeagent",),
            explains=("ag.status", "ag.silent"),
        )


def _version(facts: Facts) -> Iterator[Finding]:
    """Compare when the program was written with when the agent's process began.

    `install` writes the program only if it is another one, and restarts the agent then. So a
    program that is much younger than the process has not been started.
    """
    clock = facts[CLOCK]
    booted_at = clock["now"] - clock["uptime_s"]
    began_at = booted_at + since_boot_s(_unit(facts), "ExecMainStart")
    installed_at = facts[AGENT]["installed"]
    is_settled = clock["now"] - installed_at > SETTLED_S
    if _runs(facts) and installed_at > began_at + SETTLED_S and is_settled:
        age_s = installed_at - began_at
        yield warning(
            cause="the agent runs an older program than the one that is installed",
            evidence=(f"{paths.LAUNCHER}: written {age_s:.0f} s after the agent began",),
            fix=("systemctl restart nodeagent",),
            confidence="likely",
        )


CHECKS = (
    settling("ag.program", "agent", "the program is in place", _program),
    Check("ag.files", "agent", "nodeagent's own files are as they were installed", _files),
    Check("ag.secrets", "agent", "only root can read keys", _secrets),
    Check("ag.lock", "agent", "no other process holds the agent's lock", _lock),
    Check("ag.watchdog", "agent", "the agent signals its watchdog", _watchdog),
    Check("ag.version", "agent", "the agent runs the program that is installed", _version),
    settling("ag.silent", "agent", "the agent has written its status", _silent),
    settling("ag.status", "agent", "the agent reports no problem", _status),
    Check("ag.paused", "agent", "the agent is not paused", _paused),
)
