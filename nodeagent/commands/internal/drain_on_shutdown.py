"""The verb `going-down`, which systemd runs at shutdown (agent/features/drain/)."""

from __future__ import annotations

import argparse
import signal
import sys
from typing import Any, NoReturn

from nodeagent.commands.change.drain import make_drain_client
from nodeagent.commands.messages import say
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit

MIN_WAIT_S = 2.0  # to notify the servers, however near a provider's deadline is
MAX_WAIT_S = 3600.0  # systemd ends the wait sooner


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "going-down", run, example="sudo nodeagent going-down --reboot")
    parser.add_argument("--reboot", action="store_true", help="the machine comes back at once")


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the tasks have moved, or the machine cannot wait any longer."""
    require_root("going-down")
    from nodeagent.agent.features.drain import request_drain
    from nodeagent.machine.provider.termination_notices import TerminationNoticePoller
    from nodeagent.shared import drain_timeouts
    from nodeagent.shared.records import drain_records

    drainer = make_drain_client()
    # The agent may not know yet: Google's termination notice comes together with the shutdown.
    termination = TerminationNoticePoller().poll_at_shutdown(with_azure=drainer.spec.is_disposable)
    if termination.reason:
        say(f"the provider takes this machine away: {termination.reason}")
        _exit_after(
            termination.deadline - drainer.host.clock.now() - drain_timeouts.STOP_CONTAINERS_S
        )
    reason = drain_records.REBOOT if arguments.reboot else drain_records.SHUTDOWN
    request = request_drain.request_shutdown_drain(drainer, reason, termination.deadline)
    if request is not None:
        say(drainer.wait_for_drain(request, say).message)
    return Exit.OK


def _exit_after(seconds: float) -> None:
    """End this process by a timer, which also interrupts a call to Consul or the Engine."""

    def exit_(*_: object) -> NoReturn:
        say("the provider's deadline is near: the Engine now stops the remaining containers")
        sys.exit(Exit.OK)

    signal.signal(signal.SIGALRM, exit_)
    signal.setitimer(signal.ITIMER_REAL, max(min(seconds, MAX_WAIT_S), MIN_WAIT_S))
