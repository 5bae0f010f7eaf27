"""Drains a node when its machine shuts down, or when its provider sends a termination notice."""

from __future__ import annotations

import logging
import math
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NoReturn

from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.drain.request import DrainClient, ReportProgress, local_drain_client
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError
from nodeagent.machine.model import TerminationNotice
from nodeagent.machine.network import downloads
from nodeagent.machine.protocols import Host
from nodeagent.machine.provider import TerminationNoticePoller
from nodeagent.shared.records.drain_records import (
    GIVE_UP_S,
    REBOOT,
    SHUTDOWN,
    SHUTDOWN_MOVE_TIMEOUT_S,
    SHUTDOWN_REASONS,
    STOP_CONTAINERS_S,
    STOP_OLD_TASKS_S,
    TERMINATION_NOTICE,
    DrainRequest,
)
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

NOTICE_POLL_S = 2.0  # between two queries; the shortest notice period is 30 s
MIN_WAIT_S = 2.0  # to notify the servers, however near a provider's deadline is
MAX_WAIT_S = 3600.0  # systemd ends the wait sooner

# Succeeds if the node has tasks, or if the Docker client is missing, fails or hangs. Without tasks
# a reboot needs no drain, so it need not wait for Python or the metadata service.
_MAY_HAVE_TASKS = (
    f"(timeout 2 docker --host unix://{paths.ENGINE_SOCKET} ps --quiet "
    "--filter label=com.docker.swarm.task.id || echo unknown) | grep -q ."
)
# The unit is also stopped together with the agent, while the machine stays up. The script must not
# contain a dollar sign: systemd doubles each one in the file of a transient unit, and reads that
# file again at a `daemon-reload`.
_EXEC_STOP_SCRIPT = (
    "systemctl is-system-running | grep -qx stopping || exit 0; "
    f"systemctl is-enabled --quiet {paths.AGENT_UNIT} || exit 0; "  # nothing would end the drain
    "systemctl list-jobs | grep -Eq '(reboot|kexec).target' || "
    f"exec {paths.LAUNCHER} going-down; "
    f"{_MAY_HAVE_TASKS} || exit 0; "
    f"exec {paths.LAUNCHER} going-down --reboot"
)
_STOP_TIMEOUT_S = SHUTDOWN_MOVE_TIMEOUT_S + STOP_OLD_TASKS_S + 10
#: This unit has no process. systemd stops it before the units in its `After=`, and waits for it.
SHUTDOWN_UNIT = StartTransientUnit(
    paths.SHUTDOWN_DRAIN_UNIT,
    "move this node's tasks when it goes down",
    ("true",),
    (
        "RemainAfterExit=yes",
        f"After={paths.ENGINE_UNIT} {paths.CONSUL_UNIT} {paths.DNS_UNIT} containerd.service",
        f"After={paths.SYSTEM_ENGINE_UNIT}",  # Consul may run in it
        f"After={paths.UPDATE_UNIT}",  # the agent would mistake its stop for a failure
        f'ExecStop=-/bin/sh -c "{_EXEC_STOP_SCRIPT}"',
        f"TimeoutStopSec={_STOP_TIMEOUT_S}",
    ),
    options=("--no-block",),
)


@dataclass
class ShutdownDrain:
    """Keeps the shutdown unit active in a native Swarm, and polls for termination notices."""

    host: Host
    # Returns the provider's current notice; None if no supported provider answers.
    ask_provider: Callable[[], TerminationNotice | None]
    _spec: NodeSpec | None = None
    # Of the last notice; None: a previous agent process may have seen one.
    _notice_reason: str | None = None
    _has_created_unit: bool = False  # in this process; the unit outlives a restart of the agent
    _is_polling_wanted: threading.Event = field(default_factory=threading.Event)

    def after_round(self, spec: NodeSpec, cycle: Cycle) -> None:
        """Take the current spec after a round. A node that is not ready needs the unit too."""
        self._spec = spec
        if spec.is_disposable:
            self._is_polling_wanted.set()
        else:
            self._is_polling_wanted.clear()
        if not cycle.is_ready:  # else the loop has called it before reporting that
            self.ensure_unit()

    def ensure_unit(self) -> None:
        """Create the unit if it is missing, or may contain the script of another release.

        Raises HostError.
        """
        if (self.host.files.read(paths.SWARM_MODE) or "").strip() != "native":
            return
        unit = self.host.systemd.unit(SHUTDOWN_UNIT.unit)
        if unit.active == "deactivating":  # it is draining the node now
            return
        if unit.is_active and self._has_created_unit:
            return
        if unit.exists:
            self.host.systemd.stop(SHUTDOWN_UNIT.unit)
        SHUTDOWN_UNIT.apply(self.host)
        # Its `After=` is meant for the shutdown. Its start must not wait for a running update.
        self.host.systemd.execute(
            "systemctl", "start", "--job-mode=ignore-dependencies", SHUTDOWN_UNIT.unit
        )
        self._has_created_unit = True

    def run(self, stop: threading.Event) -> None:
        """Poll a disposable machine's provider until `stop`; back off while none answers."""
        failing_s = 0.0
        while self._is_polling_wanted.wait() and not stop.is_set():
            if self.poll_provider():
                failing_s = 0.0
            interval_s = max(NOTICE_POLL_S, downloads.wait_s(failing_s))
            failing_s += interval_s
            stop.wait(interval_s)

    def poll_provider(self) -> bool:
        """Keep the node drained while there is a notice; return False if no provider answers."""
        notice = self.ask_provider()
        if notice is None or self._spec is None:
            return False
        if not notice.reason and self._notice_reason == "":
            return True
        if notice.reason and notice.reason != self._notice_reason:
            log.warning("the provider is terminating this machine: %s", notice.reason)
            self._notice_reason = notice.reason
        client = DrainClient(self._spec, self.host, self.host.network.hostname())
        try:
            request = client.current_request()
            if notice.reason:
                # Check at each poll: a machine for a warm pool receives its notice before it has
                # joined.
                is_own = request is not None and request.machine_id == client.machine_id()
                if request is None or not is_own or request.reason not in SHUTDOWN_REASONS:
                    request_shutdown_drain(client, TERMINATION_NOTICE, notice.deadline)
            elif request and request.reason == TERMINATION_NOTICE:
                log.info("the provider has withdrawn its termination notice")
                client.cancel_request()
            self._notice_reason = notice.reason
        except HostError as error:
            log.debug("%s", error)
        return True


def request_shutdown_drain(
    client: DrainClient, reason: str, deadline: float = math.inf
) -> DrainRequest | None:
    """Request a drain because this machine is shutting down; return the request to wait for.

    Returns None if there is nothing to wait for. An earlier request stays in effect, so a node that
    its owner has drained is still drained after a reboot. `deadline` is when the provider cuts the
    power, in s since 1970.
    """
    host = client.host
    if host.files.exists(paths.PAUSED) or not host.systemd.unit(paths.ENGINE_UNIT).is_active:
        return None
    has_tasks = host.engine.has_tasks()
    is_last_shutdown = client.spec.is_disposable and reason != REBOOT
    if not (has_tasks or is_last_shutdown) or not client.is_drain_supported():
        return None
    request = client.current_request()
    has_own_request = request is not None and request.machine_id == client.machine_id()
    if not has_own_request or (
        is_last_shutdown and request and request.reason not in SHUTDOWN_REASONS
    ):
        host.files.write(paths.DRAINED_AT_SHUTDOWN, host.files.read(paths.BOOT_ID) or "", 0o600)
        left_s = deadline - host.clock.now() - STOP_CONTAINERS_S - GIVE_UP_S
        timeout_s = int(max(min(left_s, SHUTDOWN_MOVE_TIMEOUT_S), 0))
        request = client.request_drain(reason, timeout_s, is_forced=True)
    return request if has_tasks else None


def drain_at_shutdown(say: ReportProgress, *, is_reboot: bool) -> None:
    """Run `nodeagent going-down`: wait until the tasks have moved, or time has run out."""
    drainer = local_drain_client()
    # The agent may not know yet: Google's termination notice comes together with the shutdown.
    termination = TerminationNoticePoller().poll_at_shutdown(with_azure=drainer.spec.is_disposable)
    if termination.reason:
        say(f"the provider is terminating this machine: {termination.reason}")
        left_s = termination.deadline - drainer.host.clock.now() - STOP_CONTAINERS_S
        _exit_after(left_s, say)
    reason = REBOOT if is_reboot else SHUTDOWN
    request = request_shutdown_drain(drainer, reason, termination.deadline)
    if request is not None:
        say(drainer.wait_for_drain(request, say).message)


def _exit_after(seconds: float, say: ReportProgress) -> None:
    """Exit this process after a delay, even in the middle of a call to Consul or the Engine."""

    def exit_(*_: object) -> NoReturn:
        say("the provider's deadline is near: the Engine now stops the remaining containers")
        sys.exit(Exit.OK)

    signal.signal(signal.SIGALRM, exit_)
    signal.setitimer(signal.ITIMER_REAL, max(min(seconds, MAX_WAIT_S), MIN_WAIT_S))
