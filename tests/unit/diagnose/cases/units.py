"""Services that do not run, cloud-init that failed, an agent that makes no progress."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodeagent.core import paths
from nodeagent.diagnose.units.facts import parse_settings
from tests.unit.diagnose.cases import NOW, Case

E, S, A, D = paths.ENGINE_UNIT, paths.SYSTEM_ENGINE_UNIT, paths.AGENT_UNIT, "containerd.service"
C = paths.CONSUL_UNIT
FAILED = {"ActiveState": "failed", "SubState": "failed", "Result": "exit-code", "MainPID": "0"}
STOPPED = {"ActiveState": "inactive", "SubState": "dead", "Result": "success", "MainPID": "0"}


def unit(name: str, **values: str) -> Callable[[dict[str, Any]], dict[str, Any]]:
    return lambda units: {**units, name: {**units[name], **values}}


def with_(**values: Any) -> Callable[[dict[str, Any]], dict[str, Any]]:
    return lambda found: {**found, **values}


def failed(name: str, line: str) -> dict[str, Any]:
    return {"units": unit(name, **FAILED), "units.logs": {name: ["Starting", line]}}


DROP_IN = "/etc/systemd/system/docker.service.d/o.conf"
PACKAGED = "[Unit]\nRequires=docker.socket\n[Service]\nExecStart=/usr/sbin/dockerd $OPTS\n"
OTHER = "vpn.service"


def other(state: dict[str, str], *log: str, text: str = "", **properties: str) -> dict[str, Any]:
    """The details of a unit that the Engine depends on."""
    return {
        "properties": {"LoadState": "loaded", **state, **properties},
        "settings": parse_settings("/etc/systemd/system/other", text),
        "log": list(log),
    }


def engine_with(
    drop_in: str, *log: str, others: dict[str, Any] | None = None, **properties: str
) -> dict[str, Any]:
    """An Engine that is down with this drop-in. It has failed if it has a `Result`."""
    state = (FAILED if "Result" in properties else STOPPED) | properties
    settings = parse_settings("/usr/lib/systemd/system/docker.service", PACKAGED)
    settings += parse_settings(DROP_IN, drop_in)
    details = {"properties": state, "settings": settings, "log": list(log)}
    all_details = {E: details, **(others or {})}

    def as_in_details(units: dict[str, Any]) -> dict[str, Any]:
        return {
            name: shown | all_details.get(name, {}).get("properties", {})
            for name, shown in units.items()
        }

    return {"units": as_in_details, "units.details": all_details}


def exited(status: str, *lines: str, process: str = "Main") -> tuple[str, ...]:
    """The journal of a failed run and of the start limit after it, as systemd 257 writes it."""
    return (
        f"Starting {E}...",
        *lines,
        f"{E}: {process} process exited, code=exited, status={status}",
        f"{E}: Failed with result 'exit-code'.",
        f"{E}: Scheduled restart job, restart counter is at 5.",
        f"{E}: Start request repeated too quickly.",
        f"{E}: Failed with result 'exit-code'.",
        f"Failed to start {E}.",
    )


def needs(name: str, details: dict[str, Any], kind: str = "Requires") -> dict[str, Any]:
    drop_in = f"[Unit]\n{kind}={name} {D}\nAfter={name}"
    return engine_with(drop_in, others={name: details}, After=name, **{kind: name})


NO_USER = exited("217/USER", f"{E}: Failed at step USER spawning /bin/x: No such process")
#: Why the Engine does not start, by the name of the case: words of the cause, and the facts.
NOT_STARTING: dict[str, tuple[str, dict[str, Any]]] = {
    "second-command": (
        f"ExecStart= setting (ExecStart=/bin/true in {DROP_IN}:2)",
        engine_with(
            "[Service]\nExecStart=/bin/true",
            f"{E}: Service has more than one ExecStart= setting, which is only allowed for "
            "Type=oneshot services. Refusing.",
            LoadState="bad-setting",
        ),
    ),
    "relative-command": (
        "o.conf:3: Neither a valid executable name",
        engine_with(
            "[Service]\nExecStart=\nExecStart=bin/x \\\n  -D\nNice=1",
            f"{DROP_IN}:3: Neither a valid executable name nor an absolute path: bin/x",
            f"{E}: Service has no ExecStart=, ExecStop=, or SuccessAction=. Refusing.",
            LoadState="bad-setting",
        ),
    ),
    "condition": (
        f"a condition is not met (ConditionPathExists=/x in {DROP_IN}:2)",
        engine_with(
            "[Unit]\nConditionPathExists=/x", ConditionResult="no", ConditionTimestampMonotonic="5"
        ),
    ),
    "user": (
        f"No such process (User=nob in {DROP_IN}:3)",
        engine_with("[Service]\nNice=1\nUser=nob", *NO_USER, Result="exit-code"),
    ),
    "one-of-two-paths": (
        f"(ReadWritePaths=/nope in {DROP_IN}:2)",
        engine_with(
            "[Service]\nReadWritePaths=/nope\nReadOnlyPaths=/usr",
            *exited("226/NAMESPACE", f"{E}: Failed to set up mount namespacing: /nope: No such"),
            Result="exit-code",
        ),
    ),
    "environment-file": (
        "(EnvironmentFile=/nope in docker.service.d/o.conf:2)",
        engine_with(
            "[Service]\nEnvironmentFile=/nope\nEnvironmentFile=-/optional",
            f"{E}: Failed to load environment files: No such file or directory",
            f"{E}: Failed with result 'resources'.",
            Result="resources",
        ),
    ),
    "command-before": (
        "status=3/NOTIMPLEMENTED (ExecStartPre=/bin/check in docker.service.d/o.conf:3)",
        engine_with(
            "[Service]\nExecStartPre=-/bin/false\nExecStartPre=/bin/check",
            *exited("3/NOTIMPLEMENTED", "no", process="Control"),
            Result="exit-code",
        ),
    ),
    "time-out": (
        f"(TimeoutStartSec=1 in {DROP_IN}:2)",
        engine_with(
            "[Service]\nTimeoutStartSec=1",
            f"{E}: start operation timed out. Terminating.",
            f"{E}: Failed with result 'timeout'.",
            Result="timeout",
        ),
    ),
    "flag-after-an-earlier-fault": (
        f"unknown flag: --no-such (ExecStart=/usr/sbin/dockerd … in {DROP_IN}:3)",
        engine_with(
            "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd --no-such 1 --data-root /srv",
            *NO_USER,
            *exited(
                "1/FAILURE", "unknown flag: --no-such", "Usage: dockerd", "      --data-root string"
            ),
            Result="exit-code",
        ),
    ),
    "renamed-flag-in-a-variable": (
        f"in -g (Environment=-g in {DROP_IN}:2)",
        engine_with(
            '[Service]\nEnvironment="OPTS=-g /srv"',
            *exited("125/n/a", "unknown shorthand flag: 'g' in -g"),
            Result="exit-code",
        ),
    ),
    "its-socket-is-masked": (
        "requires docker.socket, which is masked",
        engine_with(
            "",
            others={"docker.socket": other(STOPPED, LoadState="masked")},
            Requires="docker.socket",
        ),
    ),
    "missing-dependency": (
        f"requires {OTHER} ({DROP_IN}:2), which does not exist",
        needs(OTHER, other(STOPPED, LoadState="not-found")),
    ),
    "missing-mount": (
        "which does not exist",
        needs("srv.mount", other(STOPPED, LoadState="not-found")),
    ),
    "failed-dependency": (
        "which does not start: no tunnel",
        needs(OTHER, other(FAILED, "no tunnel", ExecMainStatus="3")),
    ),
    "requisite": ("which is stopped", needs(OTHER, other(STOPPED), "Requisite")),
    "disk-behind-a-mount": (
        "srv.mount, which does not start: it requires dev-sdb.device, which is a",
        engine_with(
            "[Unit]\nRequiresMountsFor=/srv/docker",
            others={
                "srv.mount": other(
                    STOPPED, Where="/srv", Requires="dev-sdb.device", After="dev-sdb.device"
                ),
                "dev-sdb.device": other(STOPPED),
            },
            Requires="srv.mount",
            After="srv.mount",
        ),
    ),
    "cycle": (
        f"ordering cycle of {OTHER}, {E} (After={OTHER} in {DROP_IN}:2)",
        engine_with(
            f"[Unit]\nAfter={OTHER}",
            f"{E}: Found ordering cycle on {OTHER}/start",
            f"{E}: Found dependency on {E}/start",
            others={OTHER: other(STOPPED, text=f"After={E}", After=E)},
            After=OTHER,
        ),
    ),
    "conflict": (
        f"conflicts with {OTHER} (/etc/systemd/system/other:1), which runs",
        engine_with(
            "",
            others={OTHER: other({"ActiveState": "active"}, text=f"Conflicts={E}")},
            ConflictedBy=OTHER,
        ),
    ),
    "waiting-job": (
        f"waits for {OTHER}, which is activating (start)",
        engine_with(
            f"[Unit]\nAfter={OTHER}",
            others={OTHER: other({"ActiveState": "activating"}, SubState="start", Job="7")},
            After=OTHER,
            Job="8",
            StateChangeTimestampMonotonic="0",
        )
        | {"clock": with_(uptime_s=10_000.0)},
    ),
    "stopped-beside-its-socket": (
        "is stopped, and nothing starts it",
        needs("docker.socket", other(FAILED, Result="service-start-limit-hit")),
    ),
}


def stuck(node: str, **step: str) -> dict[str, Any]:
    """The agent's status, 200 s old, and nothing else wrong."""

    def change(status: dict[str, Any]) -> dict[str, Any]:
        steps = {**status["steps"], "swarm": {**status["steps"]["swarm"], **step}}
        message = f"{step['state']} at swarm: {step['sentence']}"
        return {**status, "state": node, "sentence": message, "steps": steps, "updated": 1.0}

    return {"status": change}


def step(name: str, state: str, message: str = "", code: str = "") -> dict[str, str]:
    return {"name": name, "state": state, "sentence": message, "fix": "", "code": code}


def due(name: str, message: str, subject: object = "", code: str = "") -> dict[str, Any]:
    """A paused node, on which a step has this to change."""
    result = {**step(name, "due", message, code), "subject": str(subject)}
    return {"agent": with_(is_paused=True), "steps": [result]}


CASES = (
    *(Case(name, "unit.docker", *case) for name, case in NOT_STARTING.items()),
    Case(
        "stopped",
        "unit.docker",
        "is stopped, and nothing starts it",
        {"units": unit(E, **STOPPED), "units.logs": {E: []}},
    ),
    Case(
        "started-again-between-two-facts",
        "unit.docker",
        "result exit-code",
        engine_with("", ActiveState="activating", Result="success") | {"units": unit(E, **FAILED)},
    ),
    Case(
        "not-enabled",
        "unit.docker",
        "docker.service is not enabled",
        {"units": unit(E, **STOPPED, UnitFileState="disabled"), "units.logs": {E: []}},
    ),
    Case(
        "about-to-start",
        "unit.docker",
        "systemd is about to start it",
        {
            "units": unit(E, Job="812", StateChangeTimestampMonotonic="9970000000", **STOPPED),
            "units.logs": {E: []},
            "clock": with_(uptime_s=10_000.0),
        },
    ),
    Case(
        "not-started-yet",
        "unit.docker",
        "systemd waits for another unit",
        {
            "units": unit(E, Job="812", StateChangeTimestampMonotonic="9900000000", **STOPPED),
            "units.logs": {E: []},
            "clock": with_(uptime_s=10_000.0),
        },
    ),
    Case("masked", "unit.docker", "is masked", {"units": unit(E, LoadState="masked", **STOPPED)}),
    Case(
        "not-installed",
        "unit.docker",
        "is not installed",
        {"units": unit(E, LoadState="not-found", **STOPPED)},
    ),
    Case(
        "bad-file",
        "unit.docker",
        "is wrong (bad-setting)",
        {"units": unit(E, LoadState="bad-setting", **STOPPED)},
    ),
    Case("sigstop", "unit.docker", "stopped by a signal", {"units.processes": with_(**{E: "T"})}),
    Case("frozen", "unit.docker", "is frozen", {"units": unit(E, FreezerState="frozen")}),
    Case(
        "oom",
        "unit.docker",
        "ran out of memory",
        {"units": unit(E, **{**FAILED, "Result": "oom-kill"}), "units.logs": {E: []}},
    ),
    Case("flag", "unit.docker", "unknown flag: --no-such", failed(E, "unknown flag: --no-such")),
    Case(
        "socket-is-a-directory",
        "unit.containerd",
        "main endpoint: is a directory",
        failed(D, "containerd: failed to get listener for main endpoint: is a directory"),
    ),
    Case(
        "disk",
        "unit.docker",
        "no space left on device",
        failed(E, "write /var/lib/docker/x: no space left on device"),
    ),
    Case(
        "restored-disk",
        "unit.docker",
        "tocommit(37) is out of range",
        failed(
            E,
            'time="2027-01-02T09:26:52.808239035Z" level=panic msg="tocommit(37) is out of range '
            '[lastIndex(24)]. Was the raft log corrupted, truncated, or lost?" module=raft '
            "node.id=ucryn63z6d6uac2qa95cumzv3",
        ),
    ),
    Case(
        "crashed",
        "unit.docker",
        "does not run: no leader",
        failed(E, 'level=panic msg="no leader"'),
    ),
    Case(
        "unknown-error",
        "unit.docker",
        "does not run: something new",
        failed(E, "something new"),
    ),
    Case(
        "unknown-error-before-systemds-lines",
        "unit.docker",
        "does not run: something new",
        {
            "units": unit(E, **FAILED),
            "units.logs": {
                E: [
                    "something new",
                    f"{E}: Failed with result 'exit-code'.",
                    f"Failed to start {E}",
                ]
            },
        },
    ),
    Case(
        "no-bridge",
        "unit.docker",
        "error creating default",
        failed(
            E,
            "failed to start daemon: Error initializing network controller: "
            'error creating default "bridge" network: no pool',
        ),
    ),
    Case(
        "crash-loop",
        "unit.docker",
        "keeps exiting",
        {"units": unit(E, ActiveState="activating", NRestarts="9")},
    ),
    Case(
        "stopped",
        "unit.containerd",
        "is stopped",
        {"units": unit(D, **STOPPED), "units.logs": {D: []}},
    ),
    Case(
        "hung", "unit.systemengine", "stopped by a signal", {"units.processes": with_(**{S: "T"})}
    ),
    Case(
        "stopped",
        "unit.systemengine",
        "is stopped",
        {"units": unit(S, **STOPPED), "units.logs": {S: []}},
    ),
    Case(
        "program-gone",
        "unit.consul",
        "Consul's program is not there",
        {
            "spec": with_(runtime="unit"),
            "units": unit(paths.CONSUL_UNIT, **{**STOPPED, "ConditionResult": "no"}),
        },
    ),
    Case(
        "stopped",
        "unit.consul",
        "is stopped",
        {
            "spec": with_(runtime="unit"),
            "units": unit(paths.CONSUL_UNIT, **FAILED),
            "units.logs": {paths.CONSUL_UNIT: ["agent: Exit code: code=1"]},
        },
    ),
    Case(
        "stopped", "unit.agent", "is stopped", {"units": unit(A, **STOPPED), "units.logs": {A: []}}
    ),
    Case(
        "watchdog",
        "unit.agent",
        "killed by its watchdog",
        {"units": unit(A, **{**FAILED, "Result": "watchdog"}), "units.logs": {A: []}},
    ),
    Case(
        "no-user",
        "unit.consul",
        "Consul does not start: Failed at step USER",
        {
            "spec": with_(runtime="unit"),
            "units": unit(C, **FAILED | {"ActiveState": "activating", "ExecMainStatus": "217"}),
            "units.logs": {C: [line.replace(E, C) for line in NO_USER]},
        },
    ),
    Case(
        "not-executed",
        "unit.consul",
        "Consul does not start: Main process exited, code=exited, status=203/EXEC",
        {
            "spec": with_(runtime="unit"),
            "units": unit(C, **FAILED | {"ActiveState": "activating", "ExecMainStatus": "203"}),
            "units.logs": {C: [line.replace(E, C) for line in exited("203/EXEC")]},
        },
    ),
    Case(
        "thirty-restarts-while-coming-up",
        "unit.consul",
        "Consul has exited 30 times in a row: out of luck",
        {
            "spec": with_(runtime="unit"),
            "progress": {"is_coming_up": True, "waits_for": "the agent"},
            "units": unit(C, **FAILED | {"ActiveState": "activating", "NRestarts": "30"}),
            "units.logs": {C: ["out of luck"]},
        },
    ),
    Case(
        "no-shutdown-drain",
        "unit.agent",
        "nodeagent-farewell.service is not active",
        {"units": with_(**{paths.SHUTDOWN_DRAIN_UNIT: STOPPED})},
    ),
    Case("disabled", "unit.agent", "is not enabled", {"units": unit(A, UnitFileState="disabled")}),
    Case(
        "failed",
        "unit.resolved",
        "systemd-resolved does not run: result exit-code, exit status 1",
        {
            "units": unit(
                "systemd-resolved.service", **FAILED, ExecMainStatus="1", UnitFileState="enabled"
            )
        },
    ),
    Case(
        "masked",
        "unit.resolved",
        "is masked",
        {
            "units": unit(
                "systemd-resolved.service", LoadState="masked", UnitFileState="masked", **STOPPED
            )
        },
    ),
    Case(
        "drop-in",
        "unit.reload",
        "systemd has not read it",
        {"units": unit(E, NeedDaemonReload="yes")},
    ),
    Case(
        "errors",
        "ci.status",
        "cloud-init failed: modules-final: boom",
        {"cloud-init": with_(errors=["modules-final: boom"])},
    ),
    Case(
        "endless",
        "ci.status",
        "has not finished",
        {"cloud-init": with_(is_over=False, stage="modules-final")},
    ),
    Case(
        "none",
        "ci.datasource",
        "found no provider",
        {"cloud-init": with_(datasource="DataSourceNone")},
    ),
    Case(
        "snapshot",
        "ci.instance",
        "came from another machine",
        {"cloud-init": with_(instance="i-2"), "host.kernel": with_(is_container=False)},
    ),
    Case("off", "ci.disabled", "is disabled", {"cloud-init": with_(is_disabled=True)}),
    Case(
        "script",
        "ci.userdata",
        "a script of the user-data failed",
        {
            "cloud-init": with_(
                errors=["modules-final: ('scripts_user', RuntimeError('1 failures'))"]
            )
        },
    ),
    Case(
        "nodeagents-own-script",
        "ci.userdata",
        "a script of the user-data failed",
        {
            "cloud-init": with_(
                errors=["modules-final: ('scripts_per_boot', RuntimeError('1 failures'))"]
            )
        },
    ),
    Case(
        "not-understood",
        "ci.userdata",
        "ignored the user-data",
        {"cloud-init": with_(is_userdata_refused=True)},
    ),
    Case(
        "loop-that-runs-just-now",
        "unit.docker",
        "keeps exiting",
        {
            "units": lambda units: unit(
                E, NRestarts="9", ExecMainStartTimestampMonotonic="9990000000"
            )(unit(A, WatchdogTimestampMonotonic="9990000000")(units)),
            "clock": with_(uptime_s=10_000.0),
        },
    ),
    Case(
        "hangs",
        "ag.watchdog",
        "no watchdog signal for 400 s",
        {
            "units": unit(A, WatchdogTimestampMonotonic="9600000000"),
            "clock": with_(uptime_s=10_000.0),
        },
    ),
    Case(
        "never-restarted",
        "ag.version",
        "older program",
        {
            "agent": with_(installed=NOW - 100),
            "units": unit(
                A,
                ExecMainStartTimestampMonotonic="1000000",
                WatchdogTimestampMonotonic="9990000000",
            ),
            "clock": with_(now=NOW, uptime_s=10_000.0),
        },
    ),
    Case(
        "never-ready",
        "ag.status",
        "cause unknown",
        {"status": with_(state="starting", sentence="starting", ready_s=None, began=1.0)},
    ),
    Case("missing", "ag.program", "is missing", {"agent": with_(has_program=False)}),
    Case("mode", "ag.program", "cannot be executed", {"agent": with_(is_executable=False)}),
    Case(
        "open",
        "ag.secrets",
        "can be read by users other than root",
        {"private": with_(**{str(paths.SECRETS): [0o644, 0]})},
    ),
    Case(
        "foreign",
        "ag.secrets",
        "does not belong to root",
        {"private": with_(**{str(paths.SECRETS): [0o600, 1000]})},
    ),
    Case(
        "held",
        "ag.lock",
        "process 4711 holds",
        {
            "agent": with_(lock_holder={"pid": 4711, "command": "nodeagent apply"}),
            **stuck("waiting", state="waiting", sentence="x"),
        }
        | {
            "status": with_(
                state="waiting",
                sentence="waiting at lock: another nodeagent to finish its round on this machine",
                code="locked-by-other-process",
            )
        },
    ),
    Case(
        "images-socket-stopped",
        "unit.network",
        "nodeagent-images.socket is inactive",
        {"units": with_(**{paths.IMAGES_SOCKET_UNIT: STOPPED})},
    ),
    Case(
        "dns-unit-failed",
        "unit.network",
        "the unit for DNS does not start: Failed at step USER",
        {
            "units": lambda units: (
                units
                | {
                    paths.DNS_UNIT: {
                        "LoadState": "loaded",
                        "ActiveState": "failed",
                        "Result": "exit-code",
                        "ExecMainStatus": "217",
                    }
                }
            ),
            "units.logs": {paths.DNS_UNIT: [line.replace(E, paths.DNS_UNIT) for line in NO_USER]},
        },
    ),
    Case(
        "due-before-a-failure",
        "ag.status",
        "the agent is paused, and dns is due",
        {
            "agent": with_(is_paused=True),
            "steps": [step("dns", "due", "write a file")],
            "engine.dns": {"169.254.53.53": "timeout"},
        },
    ),
    Case(
        "changed-unit",
        "ag.files",
        "not as it was installed: write /etc/systemd/system/nodeagent-dns.service",
        {
            "steps": [
                {
                    "name": "install",
                    "state": "due",
                    "sentence": "write /etc/systemd/system/nodeagent-dns.service",
                    "fix": "nodeagent install",
                }
            ]
        },
    ),
    Case(
        "open-to-others",
        "ag.files",
        "/etc/hosts can be changed by users other than root",
        {"changeable": {"/etc/hosts": [0o666, 0]}},
    ),
    Case(
        "due-on-a-paused-node",
        "ag.status",
        "the agent is paused, and dns is due: write /var/lib/nodeagent/dns.env",
        {
            "agent": with_(is_paused=True),
            "steps": [
                step("identity", "done"),
                step("dns", "due", f"write {paths.DNS_ENVIRONMENT}"),
            ],
        },
    ),
    Case(
        "blocked-while-coming-up",
        "ag.status",
        "blocked at secrets: is not JSON",
        {
            "progress": {"is_coming_up": True, "waits_for": "the agent"},
            "steps": [step("secrets", "blocked", "is not JSON")],
        },
    ),
    Case("mute", "ag.silent", "has written no status", {"status": {}}),
    Case(
        "blocked",
        "ag.status",
        "blocked at swarm: member of another",
        stuck(
            "blocked", state="blocked", sentence="member of another Swarm", fix="docker swarm leave"
        ),
    ),
    Case(
        "unknown",
        "ag.status",
        "cause unknown",
        stuck("waiting", state="waiting", sentence="the moon"),
    ),
    Case(
        "paused", "ag.paused", "changes nothing here", {"status": with_(paused="paused since noon")}
    ),
)
