"""The internal verbs that systemd runs before daemons start: `before-engine`, `before-daemons`.

`nodeagent-identity.service` runs `before-daemons` at boot (`agent/boot/set_cloned_state_aside.py`).
A drop-in of docker.service runs `before-engine` before each start of a classic Swarm's Engine
(`agent/boot/wait_for_cluster_store.py`). The daemons start even if these verbs fail.
"""

from __future__ import annotations

import argparse
import logging
from typing import Any

from nodeagent.commands.arguments.common_flags import add_spec_option
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit

log = logging.getLogger(__name__)


def add_to(verbs: Any) -> None:
    add_verb(
        verbs,
        "before-engine",
        run_before_engine,
        example="systemctl restart docker.service",
    )
    parser = add_verb(
        verbs,
        "before-daemons",
        run_before_daemons,
        example="systemctl restart nodeagent-identity.service",
    )
    add_spec_option(parser)


def run_before_engine(_arguments: argparse.Namespace) -> int:
    """Return 0 when the Engine may start; it is delayed by a minute at most."""
    require_root("before-engine")
    from nodeagent.agent.boot import wait_for_cluster_store
    from nodeagent.machine.local_host import local_host

    wait_for_cluster_store.prepare(local_host())
    return Exit.OK


def run_before_daemons(arguments: argparse.Namespace) -> int:
    """Return 0 when the daemons will find no other machine's state; else raises HostError."""
    require_root("before-daemons")
    from nodeagent.agent.boot import unchanged_machine
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.network.local_network import LocalNetwork

    if unchanged_machine.is_as_recorded(LocalFiles(), LocalNetwork()):
        log.info("this machine has the ids and the address that its disk records")
        return Exit.OK

    from nodeagent.agent.boot import set_cloned_state_aside
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec import spec

    node_spec = spec.load(arguments.spec, spec.Spec)
    set_cloned_state_aside.prepare(node_spec, local_host())
    return Exit.OK
