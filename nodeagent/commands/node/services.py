"""The verb `services`: list the users' services in the cluster, as Consul has them."""

from __future__ import annotations

import argparse
import json
import sys
from typing import Any

from nodeagent.commands.root_check import require_linux
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "services",
        run,
        example="nodeagent services",
    )
    parser.add_argument("--json", action="store_true", help="as JSON")


def run(arguments: argparse.Namespace) -> int:
    """Return 0, whatever runs; raises HostError where Consul does not answer."""
    require_linux("services")
    from nodeagent.agent.operations import list_services
    from nodeagent.core.wrap_text import columns
    from nodeagent.machine.probes.local_probes import LocalProbes

    listed = list_services.read(LocalProbes())
    if arguments.json:
        print(json.dumps(listed, indent=2))
    else:
        sys.stdout.write(list_services.format_table(listed, columns()))
    return Exit.OK
