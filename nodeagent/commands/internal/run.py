"""The verb `run`: the agent itself, as its systemd unit starts it (agent/start_agent.py)."""

from __future__ import annotations

import argparse
import gc
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments.common_flags import add_spec_option
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.run_or_query_steps import make_loop, require_spec_file
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit, SpecError

if TYPE_CHECKING:
    from nodeagent.spec.spec import Spec


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "run",
        run,
        example="systemctl start nodeagent",
    )
    add_spec_option(parser)


def _load_spec(arguments: argparse.Namespace) -> Spec:
    """Return the spec. A SpecError is reported to systemd, too."""
    from nodeagent.spec import spec

    require_spec_file(arguments)
    try:
        return spec.load(arguments.spec, spec.Spec)
    except SpecError as error:
        from nodeagent.machine.local_host import local_host

        local_host().systemd.notify(STATUS=f"blocked: {error.message}")
        raise


def run(arguments: argparse.Namespace) -> int:
    """Run the agent until systemd stops it.

    Raises HostError when another agent runs here, and SpecError when the spec is wrong. The unit
    then stays failed (RestartPreventExitStatus=), because only an edit helps.
    """
    require_root("run")
    gc.disable()  # imported objects stay, and scanning them for garbage takes a tenth of the time
    from nodeagent.machine.process import startup_warmup

    node_spec = _load_spec(arguments)  # first: an image may boot before cloud-init writes one
    startup_warmup.start()
    from nodeagent.agent import start_agent

    start_agent.run(make_loop(arguments), node_spec)
    return Exit.OK
