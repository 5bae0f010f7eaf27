"""The checks `ag.*`: nodeagent's files and program, and whether its agent makes progress."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import (
    CLOCK,
    SPEC,
    STATUS,
    UNITS,
    AgentStatus,
    Context,
    FactSource,
    since_boot_s,
)
from nodeagent.diagnose.steps import (
    AGENT,
    STEP_LAYERS,
    STEPS,
    StepFacts,
    all_steps,
    is_agent_paused,
    step_advice,
)
from nodeagent.diagnose.units.facts import UNIT_LOGS
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.fixes import restarts, safe
from nodeagent.shared.reason_codes import POSTPONED_CODES
from nodeagent.shared.reports.node_status import describe_step

# -- Installed files and keys

# Files that contain keys or tokens. So do cloud-init's copies of the user-data (USER_DATA).
PRIVATE_FILES = (
    paths.SPEC.parent,
    paths.SECRETS,
    paths.NODE_TOKEN,
    paths.CONSUL_TOKENS,
    paths.CONSUL_KEYS,
    paths.CONSUL_CERTIFICATE,
    paths.CONSUL_KEYRING,
    paths.ENGINE_CERTIFICATE,
    paths.ENGINE_ENVIRONMENT,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
)
# Files that root's programs read or run, and that only root may change, as shell patterns.
ROOT_OWNED_FILES = (
    "/etc/hosts",
    f"{paths.MACHINE_ID}",
    f"{paths.SPEC.parent}/*",
    f"{paths.DAEMON_JSON.parent}/*",
    f"{paths.UNITS}/nodeagent*",
    f"{paths.UNITS}/*.service.d/*",
    "/etc/systemd/resolved.conf.d/*",
    f"{paths.LAUNCHER}",
    f"{paths.STATE}/*",
    f"{paths.IMAGES}/*",
    f"{paths.CONSUL}/*",
    f"{paths.CONSUL_BINARY.parent}/*",
    f"{paths.CONSUL_CONFIG.parent}/*",
    f"{paths.CONSUL_CONFIG.parent}/*/*",
)
WRITABLE_BITS = 0o022  # mode bits: by the group, by others
USER_DATA = "/var/lib/cloud/instances/*/user-data.txt*"


def _private_file_modes(context: Context) -> dict[str, list[int]]:
    """Return the mode and the owner's uid of each existing file that only root may read."""
    modes = {}
    names = [str(path) for path in PRIVATE_FILES]
    names += context.probes.glob(USER_DATA)
    for path in sorted(names):
        file = context.probes.stat(path)
        if file is not None:
            modes[path] = [file.mode, file.uid]
    return modes


def _files_writable_by_others(context: Context) -> dict[str, list[int]]:
    """Return the mode and the owner's uid of each of our files that other users can change."""
    return {
        path: [file.mode, file.uid]
        for path, file in context.files(*ROOT_OWNED_FILES).items()
        if not file.is_directory and (file.uid != 0 or file.mode & WRITABLE_BITS)
    }


PRIVATE_FILE_MODES = FactSource("private", _private_file_modes)
WRITABLE_BY_OTHERS = FactSource("changeable", _files_writable_by_others)


def _check_program(facts: Facts) -> Iterator[Finding]:
    """Find a launcher that is missing or not executable, which systemd only shows as status 203."""
    agent = facts[AGENT]
    if not agent["has_program"]:
        yield failure(
            cause=f"the program is not there: {paths.LAUNCHER} is missing",
            fix=(restarts("nodeagent install"),),
            explains=("unit.agent", "ag.*"),
        )
    elif not agent["is_executable"]:
        yield failure(
            cause=f"{paths.LAUNCHER} cannot be executed",
            fix=(safe(f"chmod 755 {paths.LAUNCHER}"), restarts("systemctl restart nodeagent")),
            explains=("unit.agent", "ag.*"),
        )


def _check_secrets(facts: Facts) -> Iterator[Finding]:
    """Find files with keys that other users can read, or that do not belong to root.

    Whoever can read one of them can join the cluster, or read all of its data.
    """
    spec_directory = str(paths.SPEC.parent)
    readable = {}
    foreign = []
    for path, (mode, owner) in facts[PRIVATE_FILE_MODES].items():
        if owner != 0:
            foreign.append(path)
        # The directory of the spec may be listed: the files in it have modes of their own.
        rights_of_others = mode & 0o077
        is_listed_only = path == spec_directory and rights_of_others == 0o055
        if rights_of_others and not is_listed_only:
            readable[path] = mode
    if readable:
        yield failure(
            cause=f"{next(iter(readable))} can be read by users other than root: it holds keys",
            evidence=tuple(f"stat {path}: mode {mode:o}" for path, mode in readable.items()),
            fix=tuple(safe(shell_command("chmod", "go=", path)) for path in readable),
            explains=("ag.status",),
        )
    elif foreign:
        yield failure(
            cause=f"{foreign[0]} does not belong to root",
            fix=tuple(safe(shell_command("chown", "root:", path)) for path in foreign),
        )


def _check_installed_files(facts: Facts) -> Iterator[Finding]:
    """Find installed files that were modified, and files that other users could modify."""
    steps = facts.if_collected(STEPS, [])
    for step in steps:
        if step["name"] == "install":
            yield failure(
                cause=f"a file of nodeagent's own is not as it was installed: {step['sentence']}",
                evidence=("nodeagent install repairs it, and leaves spec and state alone",),
                fix=(restarts(step["fix"]),),
                explains=("unit.network", "unit.agent", "unit.systemengine", "unit.consul"),
                is_persistent=True,
                layer="host",  # for example, systemd treats an empty unit file as masked
            )
    for path, (mode, owner) in facts.if_collected(WRITABLE_BY_OTHERS, {}).items():
        fix = shell_command(*(["chown", "root:root", path] if owner else ["chmod", "go-w", path]))
        # Only a warning: mode 0664 is common, and harmless if root is the group's only member.
        yield warning(
            cause=f"{path} can be changed by users other than root",
            evidence=(f"stat {path}: mode {mode:o}, uid {owner}",),
            fix=(safe(fix),),
            is_persistent=True,
        )


# -- Lock, watchdog and version

INSTALL_RESTART_S = 60.0  # `install` restarts the agent within this time
MAX_WATCHDOG_SILENCE_S = 90.0  # WatchdogSec= is 60, and killing the agent takes a while


def _agent_unit(facts: Facts) -> dict[str, str]:
    """Return the systemd properties of the agent's unit."""
    return facts[UNITS].get(paths.AGENT_UNIT, {})


def _is_agent_active(facts: Facts) -> bool:
    return _agent_unit(facts).get("ActiveState") == "active"


def _check_lock(facts: Facts) -> Iterator[Finding]:
    """Find another process that holds the agent's lock while the agent waits for it.

    Commands such as `nodeagent apply` take the lock for one round, so that alone is not a fault.
    """
    holder = facts[AGENT]["lock_holder"]
    agent_pid = int(_agent_unit(facts).get("MainPID") or 0)
    is_waiting = facts[STATUS].get("code") == "locked-by-other-process"
    if is_waiting and holder and holder["pid"] != agent_pid:
        command = shorten(holder["command"], 60)
        yield failure(
            cause=f"process {holder['pid']} holds the agent's lock: {command}",
            evidence=(f"/proc/locks: {paths.LOCK}",),
            look=(f"ps -o user,lstart,stat,tty,args -p {int(holder['pid'])}",),
            explains=("ag.status",),
        )


def _check_watchdog(facts: Facts) -> Iterator[Finding]:
    """Find an agent that hangs, and that systemd has not killed.

    The agent pings systemd's watchdog regularly, and the unit's WatchdogSec= has systemd kill it
    when it stops. Here neither has happened.
    """
    last_ping_s = since_boot_s(_agent_unit(facts), "Watchdog")
    silent_s = facts[CLOCK]["uptime_s"] - last_ping_s
    if _is_agent_active(facts) and last_ping_s and silent_s > MAX_WATCHDOG_SILENCE_S:
        yield failure(
            cause=f"the agent hangs: no watchdog signal for {silent_s:.0f} s",
            evidence=(f"systemctl show {paths.AGENT_UNIT}: WatchdogTimestampMonotonic",),
            fix=(restarts("systemctl restart nodeagent"),),
            explains=("ag.status", "ag.silent"),
        )


def _check_version(facts: Facts) -> Iterator[Finding]:
    """Find an agent whose process is older than the installed program.

    `install` writes the program only if it differs, and then restarts the agent. If the program is
    much newer than the process, that restart has not happened.
    """
    clock = facts[CLOCK]
    booted_at = clock["now"] - clock["uptime_s"]
    began_at = booted_at + since_boot_s(_agent_unit(facts), "ExecMainStart")
    installed_at = facts[AGENT]["installed"]
    is_install_over = clock["now"] - installed_at > INSTALL_RESTART_S
    if _is_agent_active(facts) and installed_at > began_at + INSTALL_RESTART_S and is_install_over:
        age_s = installed_at - began_at
        yield warning(
            cause="the agent runs an older program than the one that is installed",
            evidence=(f"{paths.LAUNCHER}: written {age_s:.0f} s after the agent began",),
            fix=(restarts("systemctl restart nodeagent"),),
            confidence="likely",
        )


# -- Agent status

MAX_LINE_LENGTH = 200  # characters, of evidence that quotes a step or a log
MAX_STUCK_S = 120.0  # how long the agent may wait for the same thing
# No other check reports their notices.
STEPS_WITHOUT_CHECK = ("swarm", "labels", "restart", "updates")


def _check_paused(facts: Facts) -> Iterator[Finding]:
    """Note that somebody has paused the agent with `nodeagent pause`."""
    reason = facts[STATUS].get("paused")
    if reason:
        yield note(
            cause=f"the agent changes nothing here: {reason}",
            fix=(restarts("nodeagent resume"),),
        )


def _check_status_written(facts: Facts) -> Iterator[Finding]:
    """Find a running agent without a status file. The file is in /run, so it cannot be stale."""
    if _is_agent_active(facts) and not facts[STATUS]:
        yield failure(
            cause="the agent runs and has written no status since this machine booted",
            evidence=(f"{paths.STATUS} is not there",),
            fix=(restarts("systemctl restart nodeagent"),),
            look=("journalctl -b -u nodeagent",),
        )


def _check_status(facts: Facts) -> Iterator[Finding]:
    """Report each blocked step, or else the first that makes no progress, in its own words.

    A blocked step needs an operator, so it is reported at once. Waiting and failing may be
    transient, so they are reported only when the agent's last status shows that they have
    persisted.

    A finished step's notice is a note, unless another check reports it.

    This check comes late in the order. An agent that waits is nearly always the consequence of a
    fault that an earlier check has found, so it reports only what nothing else explains.
    """
    yield from _check_progress(facts)
    for step in all_steps(facts):
        is_unreported = (
            step["name"] in STEPS_WITHOUT_CHECK and step.get("code") not in POSTPONED_CODES
        )
        if is_unreported and step.get("notice"):
            yield note(cause=step["notice"], evidence=(f"nodeagent status, step {step['name']}",))


def _check_progress(facts: Facts) -> Iterator[Finding]:
    steps = _unfinished_steps(facts)
    blocked = [step for step in steps if step["state"] == "blocked"]
    if blocked:
        yield from _blocked_step_findings(facts, blocked)
        return
    if is_agent_paused(facts):
        yield from _check_due_while_paused(steps)
        return
    status = facts[STATUS]
    if status.get("state") in (None, "ready", "paused"):
        return
    if steps and steps[0].get("code") in POSTPONED_CODES:
        return  # swarm.postponed reports it
    stuck_s = _seconds_without_progress(status, facts[CLOCK]["now"])
    if stuck_s > MAX_STUCK_S:
        step_lines = [
            shorten(f"step {step['name']}: {step['state']}: {step['sentence']}", MAX_LINE_LENGTH)
            for step in steps
        ]
        message = status.get("sentence", "")
        if steps:
            message = describe_step(steps[0]["name"], steps[0]["state"], steps[0]["sentence"])
        yield failure(
            cause=f"cause unknown; for {stuck_s:.0f} s the agent says: {message}",
            evidence=(*step_lines, *_last_log_lines(facts)),
            look=("journalctl -b -u nodeagent",),
            confidence="possible",
        )


def _blocked_step_findings(facts: Facts, blocked: list[StepFacts]) -> Iterator[Finding]:
    for step in blocked:
        if step["name"] == "secrets" and any(_check_secrets(facts)):
            continue  # ag.secrets reports the same, with a fix
        advice = step_advice(step)
        yield failure(
            cause=f"blocked at {step['name']}: {step['sentence']}",
            evidence=("nodeagent plan", *_role_evidence(facts, step["name"])),
            fix=advice.fix,
            look=advice.look,
            # Before the agent has started, the step may only be missing the network.
            is_persistent=_is_agent_active(facts),
            layer=STEP_LAYERS.get(step["name"], ""),
        )


def _last_log_lines(facts: Facts) -> list[str]:
    """Return the last log line of each daemon that does not run."""
    logs = facts.known(UNIT_LOGS) or {}
    return [
        shorten(f"{unit}: {lines[-1]}", MAX_LINE_LENGTH) for unit, lines in logs.items() if lines
    ]


def _role_evidence(facts: Facts, step: str) -> tuple[str, ...]:
    """Return the spec's role as evidence for the step `role`, which only an edit can block."""
    if step == "role":
        return (f"{paths.SPEC}: role: {facts[SPEC].get('role')}",)
    return ()


def _check_due_while_paused(steps: list[StepFacts]) -> Iterator[Finding]:
    """Warn of the first due step, because a paused agent will not make its change."""
    if steps and steps[0]["state"] == "due":
        name = steps[0]["name"]
        yield warning(
            cause=f"the agent is paused, and {name} is due: {steps[0]['sentence']}",
            evidence=("nodeagent plan",),
            fix=(restarts("nodeagent resume"),),
            layer=STEP_LAYERS.get(name, ""),
        )


def _unfinished_steps(facts: Facts) -> list[StepFacts]:
    """Return the steps that are neither done nor held."""
    unfinished = []
    for step in all_steps(facts):
        if step["state"] not in ("done", "held") and step["name"] != "install":
            unfinished.append(step)
    return unfinished


def _seconds_without_progress(status: AgentStatus, now: float) -> float:
    """Return for how long the agent has made no progress, according to its status."""
    updated_at = float(status.get("updated") or 0)
    if status.get("ready_s") is not None:
        return now - updated_at
    # It has never been ready, and may keep updating its status without making progress.
    began_at = float(status.get("began") or 0)
    return now - min(updated_at, began_at)


CHECKS = (
    post_startup_check("ag.program", "agent", "nodeagent's binary is installed", _check_program),
    Check(
        "ag.files",
        "agent",
        "nodeagent's own files are as they were installed",
        _check_installed_files,
    ),
    Check("ag.secrets", "agent", "only root can read keys", _check_secrets),
    Check("ag.lock", "agent", "no other process holds the agent's lock", _check_lock),
    Check("ag.watchdog", "agent", "the agent signals its watchdog", _check_watchdog),
    Check("ag.version", "agent", "the agent runs the program that is installed", _check_version),
    post_startup_check(
        "ag.silent", "agent", "the agent has written its status", _check_status_written
    ),
    post_startup_check("ag.status", "agent", "the agent reports no problem", _check_status),
    Check("ag.paused", "agent", "the agent is not paused", _check_paused),
)
