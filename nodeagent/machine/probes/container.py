"""Starts a container that exits immediately, to test whether containers work on this machine.

It has no image, like the builder's `FROM scratch` (moby daemon/create.go), and runs this machine's
own shell from read-only mounts. The Engine removes it when it ends or fails to start, and at its
own next start. If the probing process is killed after it has created the container, the next probe
removes it.

This module imports little, so that the container can start while `diagnose` is still importing its
checks.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import threading
import time
import urllib.parse
from http.client import HTTPConnection
from typing import Any

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.engine_requests import connect_to_engine
from nodeagent.machine.probes.protocol import (
    NO_NAME,
    NO_PEER,
    NO_SIGNAL,
    PROBE_LABEL,
    ContainerRun,
    NetworkTargets,
)

CALL_TIMEOUT_S = 30.0  # of the thread's calls; `result` gives up sooner
MAX_AGE_S = 120.0  # an older container is left over, even if its process id is in use again
MAX_RESPONSE_BYTES = 1_048_576
PROGRAM_DIRECTORIES = ("/usr", "/bin", "/lib", "/lib64")
# The arguments are the fields of `NetworkTargets`. The result is the exit code, because not every
# log driver lets the output be read. A test is left out if the machine lacks its program, or if the
# Engine has no default bridge. A new interface may drop its first packets.
_SCRIPT = f"""
exec >/dev/null 2>&1
sleep 9 & kill $! || exit {NO_SIGNAL}
[ -e /sys/class/net/eth0 ] && command -v timeout || exit 0
export RES_OPTIONS='timeout:1 attempts:3'
if [ "$1" ] && command -v getent; then
    timeout 5 getent -s dns ahostsv4 "$1." || exit {NO_NAME}
fi
if [ "$2" ] && command -v bash; then
    timeout 4 bash -c ': </dev/tcp/$0/$1' "$2" "$3" || exit {NO_PEER}
fi
"""
_ERRORS = (OSError, http.client.HTTPException, subprocess.SubprocessError)
_MALFORMED_RESPONSE = (ValueError, KeyError, TypeError, AttributeError)


def _call(engine: HTTPConnection, method: str, path: str, body: object = None) -> tuple[int, Any]:
    """Return the status of the response, and its JSON value; {} if it has no body."""
    text = None if body is None else json.dumps(body)
    engine.request(method, path, text, {"Content-Type": "application/json"})
    response = engine.getresponse()
    return response.status, _read_body(response)


def _read_body(response: http.client.HTTPResponse) -> Any:
    text = response.read(MAX_RESPONSE_BYTES).decode("utf-8", "replace")
    return json_text.parse(text or "{}")


class ContainerProbe:
    """One run of the container. The constructor starts it in a thread."""

    def __init__(self, targets: NetworkTargets | None = None) -> None:
        self._targets = targets
        self.is_used = False  # its result has been asked for
        self._outcome: ContainerRun | HostError | None = HostError(
            "start", "a container", "systemd has not said in time whether the Engine runs"
        )
        self._thread = threading.Thread(target=self._run, name="container probe", daemon=True)
        self._thread.start()

    def result(self, timeout_s: float) -> ContainerRun | None:
        """Wait for the run to end; see `Probes.run_container`."""
        self.is_used = True
        self._thread.join(timeout_s)
        outcome = self._outcome
        if isinstance(outcome, HostError):
            raise outcome
        return outcome

    def _run(self) -> None:
        try:
            unit = _describe_engine_unit() if os.geteuid() == 0 else ""
            if "ActiveState=active" not in unit.splitlines():
                self._outcome = None
                return
            self._outcome = ContainerRun(stage="create", is_late=True)
            with (
                contextlib.closing(connect_to_engine(CALL_TIMEOUT_S)) as engine,
                contextlib.closing(connect_to_engine(CALL_TIMEOUT_S)) as waiter,
            ):
                config = _container_config(unit, self._targets)
                self._outcome = self._run_container(engine, waiter, config)
                with contextlib.suppress(*_ERRORS, *_MALFORMED_RESPONSE):
                    _remove_leftovers(engine)
        except (*_ERRORS, *_MALFORMED_RESPONSE) as error:
            self._outcome = HostError("start", "a container", str(error) or type(error).__name__)

    def _run_container(
        self, engine: HTTPConnection, waiter: HTTPConnection, config: object
    ) -> ContainerRun:
        name = f"nodeagent-probe-{os.urandom(4).hex()}"
        status, answer = _call(engine, "POST", f"/containers/create?name={name}", config)
        if status != http.client.CREATED:
            return ContainerRun(stage="create", status=status, error=str(answer["message"]))
        self._outcome = ContainerRun(stage="start", is_late=True)
        # Send the wait request before the start, or the container may already be removed. The
        # response's headers arrive immediately, and its body when the container exits.
        waiter.request("POST", f"/containers/{name}/wait?condition=next-exit")
        with waiter.getresponse() as ending:
            status, answer = _call(engine, "POST", f"/containers/{name}/start")
            if status != http.client.NO_CONTENT:
                _call(engine, "DELETE", f"/containers/{name}?force=1")  # a refused start leaves it
                return ContainerRun(stage="start", status=status, error=str(answer["message"]))
            self._outcome = ContainerRun(stage="end", is_late=True)
            return ContainerRun(stage="end", exit_code=int(_read_body(ending)["StatusCode"]))


def _describe_engine_unit() -> str:
    """Query systemd directly, because `diagnose` reads the units only after its imports."""
    command = ("systemctl", "show", "-p", "ActiveState,ExecStart", paths.ENGINE_UNIT)
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=CALL_TIMEOUT_S,
        check=True,
        encoding="utf-8",
        errors="replace",
    ).stdout


def _container_config(engine_unit: str, targets: NetworkTargets | None) -> dict[str, object]:
    """Return the body for `POST /containers/create`.

    The runtime, the cgroup parent, seccomp, AppArmor and the log driver are the Engine's defaults,
    so that they are tested. Without targets it has no network: a bridge would change interfaces
    that other probes read, and `userns-remap` forbids the host's.
    """
    directories = filter(os.path.isdir, PROGRAM_DIRECTORIES)
    host_config: dict[str, object] = {
        "AutoRemove": True,
        "NetworkMode": "default" if targets else "none",
        "Mounts": [
            {"Type": "bind", "Source": path, "Target": path, "ReadOnly": True}
            for path in directories
        ],
        "SecurityOpt": ["label=disable"],  # SELinux may not let a container run the host's files
    }
    daemon_json = ""
    with contextlib.suppress(OSError):
        daemon_json = paths.DAEMON_JSON.read_text("utf-8", "replace")
    if "awslogs" in daemon_json + engine_unit:  # it would leave a log stream for each container
        host_config["LogConfig"] = {"Type": "none"}
    arguments = [targets.name, targets.peer, str(targets.port)] if targets else []
    return {
        "Image": "",
        "Cmd": ["/bin/sh", "-c", _SCRIPT, "sh", *arguments],
        "User": "65534:65534",
        "NetworkDisabled": targets is None,
        "Labels": {PROBE_LABEL: str(os.getpid())},
        "HostConfig": host_config,
    }


def _remove_leftovers(engine: HTTPConnection) -> None:
    """Remove the containers of earlier probes, except for probes that are still running."""
    filters = urllib.parse.quote(json.dumps({"label": [PROBE_LABEL]}))
    _, containers = _call(engine, "GET", f"/containers/json?all=1&filters={filters}")
    for container in containers:
        has_owner = os.path.exists(f"/proc/{int(container['Labels'][PROBE_LABEL])}")
        if not has_owner or time.time() - container["Created"] > MAX_AGE_S:
            _call(engine, "DELETE", f"/containers/{container['Id']}?force=1")
