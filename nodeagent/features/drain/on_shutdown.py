"""A machine that goes, says so: when it is shut down, and when its provider gives notice."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from nodeagent import paths
from nodeagent.converge.changes import StartTransientUnit
from nodeagent.errors import HostError
from nodeagent.features.drain import drain_client
from nodeagent.machine.protocols import Host
from nodeagent.machine.termination_notice import TerminationNotice
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records import drain_records

log = logging.getLogger(__name__)

NOTICE_S = 2.0  # between two questions: the shortest notice is 30 s
NO_PROVIDER_S = 300.0  # at most, where nobody answers them

# It is also stopped with the agent, when the machine stays up. The script must have no dollar sign:
# systemd doubles each one in the file of a transient unit, and reads that at a `daemon-reload`.
_AT_STOP = (
    "systemctl is-system-running | grep -qx stopping || exit 0; "
    f"systemctl is-enabled --quiet {paths.AGENT_UNIT} || exit 0; "  # nothing would end the drain
    "systemctl list-jobs | grep -Eq '(reboot|kexec).target' && "
    f"exec {paths.LAUNCHER} going-down --reboot; "
    f"exec {paths.LAUNCHER} going-down"
)
#: No process runs for it. systemd stops it before the units that it comes after, and waits.
AT_SHUTDOWN = StartTransientUnit(
    paths.SHUTDOWN_DRAIN_UNIT,
    "move this node's tasks when it goes down",
    ("true",),
    (
        "RemainAfterExit=yes",
        f"After={paths.ENGINE_UNIT} {paths.CONSUL_UNIT} {paths.DNS_UNIT} containerd.service",
        f"After={paths.UPDATE_UNIT}",  # the agent, which runs on, would take its end for a failure
        f'ExecStop=-/bin/sh -c "{_AT_STOP}"',
        f"TimeoutStopSec={drain_client.GOING_DOWN_S + drain_client.ENDING_S + 10}",
    ),
)


@dataclass
class ShutdownDrain:
    """Has that unit there on a member of a native Swarm, and follows a provider's notices."""

    host: Host
    # Returns what the provider has announced; None where no such provider answers.
    ask_provider: Callable[[], TerminationNotice | None]
    _spec: NodeSpec | None = None
    _reason: str | None = None  # of the last notice; None: an earlier agent may have had one
    _has_made_unit: bool = False  # this process; a restart of the agent keeps the former one's
    _is_wanted: threading.Event = field(default_factory=threading.Event)

    def follow(self, spec: NodeSpec) -> None:
        """A round is over."""
        self._spec = spec
        if spec.is_disposable:
            self._is_wanted.set()
        else:
            self._is_wanted.clear()
        try:
            if (self.host.files.read(paths.SWARM_MODE) or "").strip() != "native":
                return
            self._keep_unit()
        except HostError as error:  # there is a next round
            log.debug("%s", error)

    def _keep_unit(self) -> None:
        """Make the unit where it is gone, or may have the script of another release."""
        if self.host.systemd.unit(AT_SHUTDOWN.unit).is_active:
            if self._has_made_unit:
                return
            self.host.systemd.stop(AT_SHUTDOWN.unit)
        AT_SHUTDOWN.apply(self.host)
        self._has_made_unit = True

    def run(self, stop: threading.Event) -> None:
        """Ask the provider of a disposable machine, until `stop`; back off while none answers."""
        pause_s = NOTICE_S
        while self._is_wanted.wait() and not stop.is_set():
            pause_s = NOTICE_S if self.look() else min(2 * pause_s, NO_PROVIDER_S)
            stop.wait(pause_s)

    def look(self) -> bool:
        """Have the node drained while there is a notice; return False where no provider answers."""
        notice = self.ask_provider()
        if notice is None or self._spec is None:
            return False
        if not notice.reason and self._reason == "":
            return True
        if notice.reason and notice.reason != self._reason:
            log.warning("the provider takes this machine away: %s", notice.reason)
            self._reason = notice.reason
        drainer = drain_client.Drainer(self._spec, self.host, self.host.network.hostname())
        try:
            request = drainer.request()
            if notice.reason:
                # At each look: a machine for a warm pool has its notice before it has joined.
                is_own = request is not None and request.machine == drainer.machine()
                if request is None or not is_own or request.why not in drain_records.GOING_DOWN:
                    drain_client.announce(drainer, drain_records.NOTICE, notice.deadline)
            elif request and request.why == drain_records.NOTICE:
                log.info("the provider has taken back its notice")
                drainer.take_back()
            self._reason = notice.reason
        except HostError as error:
            log.debug("%s", error)
        return True
