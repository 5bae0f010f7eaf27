"""Services that do not run, and faults of cloud-init and of the agent itself."""

from __future__ import annotations

from pathlib import Path

from nodeagent.core import paths
from tests.lab.faults.named import Act, Fault
from tests.lab.rig.lab import Machine

AGENT = paths.AGENT_UNIT
DOCKER = paths.ENGINE_UNIT
CONSUL = paths.CONSUL_UNIT
SYSTEM = paths.SYSTEM_ENGINE_UNIT
RESOLVED = "systemd-resolved.service"
DROP_IN = "/etc/systemd/system/docker.service.d/zz-bad.conf"
#: Restarts the Engine with a flag that it does not know.
BAD_FLAG = f"""
exec=$(systemctl cat docker.service | sed -n 's/^ExecStart=\\(..*\\)/\\1/p' | tail -1)
mkdir -p {Path(DROP_IN).parent}
printf '[Service]\\nExecStart=\\nExecStart=%s --no-such-flag\\n' "$exec" >{DROP_IN}
systemctl daemon-reload; systemctl restart docker.service
"""
AGAIN = "systemctl reset-failed docker.service docker.socket; systemctl start docker.socket docker"
RESULT = "/run/cloud-init/status.json"
#: Writes an error into cloud-init's result.
BREAK_RESULT = f"""
cp -L {RESULT} /root/status.json.kept
python3 -c "import json; p = '{RESULT}'; d = json.load(open(p)); \\
d['v1']['modules-final']['errors'] = ['boom']; json.dump(d, open(p, 'w'))"
"""
#: Has another program hold the agent's lock.
HOLD = f"systemd-run -q --unit=holder flock {paths.LOCK} sleep 600"
#: Replaces the program's launcher by one with which `nodeagent run` ends at once.
EXITS = f"""
cp -a {paths.LAUNCHER} /root/launcher.kept
printf '#!/bin/sh\\n[ "$1" != run ] && exec /root/launcher.kept "$@"\\nexit 1\\n' >{paths.LAUNCHER}
systemctl restart {AGENT}
"""


def sh(script: str) -> Act:
    """Run a shell script, whatever its commands exit with."""

    def act(machine: Machine) -> object:
        return machine.sh(f"set +e; {script}", check=False, timeout_s=180)

    return act


def unit(
    name: str,
    unit_name: str,
    check: str,
    words: str,
    inject: str,
    undo: str = "",
    on: str = "server",
) -> Fault:
    """A fault of one unit, whose name takes the place of `{unit}` in both scripts."""
    return Fault(
        name,
        sh(inject.format(unit=unit_name)),
        check,
        words,
        sh(undo.format(unit=unit_name)) if undo else None,
        on=on,
        is_paused=unit_name != AGENT,
    )


#: Scripts for `unit`, that break it; BACK undoes GONE.
STOP = "systemctl stop {unit}"
#: A request that waits at the socket while the Engine stops would start it again.
STOP_ENGINE = "systemctl stop docker.socket {unit}; systemctl start docker.socket"
MASK = "systemctl mask --now --runtime {unit}"
FREEZE = "kill -STOP $(systemctl show -P MainPID {unit})"
GONE = "systemctl stop {unit}; mv /etc/systemd/system/{unit} /root; systemctl daemon-reload"
BACK = "mv /root/{unit} /etc/systemd/system; systemctl daemon-reload; systemctl start {unit}"

FAULTS = (
    unit("docker-masked", DOCKER, "unit.docker", "is masked", MASK),
    unit("docker-stopped", DOCKER, "unit.docker", "is stopped", STOP_ENGINE),
    unit("docker-sigstop", DOCKER, "unit.docker", "stopped by a signal", FREEZE),
    Fault(
        "docker-bad-flag",
        sh(BAD_FLAG),
        "unit.docker",
        "--no-such-flag",
        sh(f"rm -f {DROP_IN}; systemctl daemon-reload; {AGAIN}"),
    ),
    unit("system-engine-stopped", SYSTEM, "unit.systemengine", "stopped", STOP, on="classic"),
    unit("system-engine-sigstop", SYSTEM, "unit.systemengine", "stopped", FREEZE, on="classic"),
    unit("consul-unit-gone", CONSUL, "ag.files", f"write {paths.UNITS}/{CONSUL}", GONE, BACK),
    unit("resolved-masked", RESOLVED, "unit.resolved", "is masked", MASK),
    unit("agent-stopped", AGENT, "unit.agent", "is stopped", STOP),
    unit("agent-sigstop", AGENT, "unit.agent", "stopped by a signal", FREEZE),
    unit(
        "agent-disabled",
        AGENT,
        "unit.agent",
        "is not enabled",
        "systemctl disable {unit}",
    ),
    Fault(
        "agent-exits",
        sh(EXITS),
        "ag.files",
        f"write {paths.LAUNCHER}",
        sh(f"cp -a /root/launcher.kept {paths.LAUNCHER}; systemctl restart {AGENT}"),
        is_paused=False,
    ),
    Fault(
        "secrets-readable",
        sh(f"chmod 644 {paths.SECRETS}"),
        "ag.secrets",
        "can be read by users other than root",
    ),
    Fault(
        "cloud-init-errors",
        sh(BREAK_RESULT),
        "ci.status",
        "boom",
        sh(f"cat /root/status.json.kept > {RESULT}"),
    ),
    Fault(
        "lock-held",
        sh(HOLD),
        "ag.lock",
        "holds the agent's lock",
        sh("systemctl stop holder"),
        is_paused=False,
    ),
)
