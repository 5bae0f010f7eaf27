"""The command `services`: list the user's services, as registered in Consul.

Consul lets anybody read this, so no token is needed. The services that describe the cluster itself
are left out. Root on a worker controls what Consul stores about that worker's containers, so all of
it is reduced to printable text on one line.
"""

from __future__ import annotations

import argparse
import json
import sys
import urllib.parse
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_node
from nodeagent.commands.parser import add_command
from nodeagent.core import port_numbers, wrap_text
from nodeagent.core.control_characters import one_line_each
from nodeagent.core.errors import Exit, HostError
from nodeagent.core.json_text import nested_object
from nodeagent.core.tables import table_lines
from nodeagent.machine.model import RESERVED_SERVICE_NAMES
from nodeagent.shared.reports.node_status import SCHEMA_VERSION, STATE_SYMBOLS

if TYPE_CHECKING:
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.probes.protocol import Probes

CONSUL_API = f"http://127.0.0.1:{port_numbers.CONSUL_HTTP_PORT}/v1"
MAX_INVALID_NAME_LENGTH = 80  # characters shown of an invalid service name
TIMEOUT_S = 5.0  # for each request
# The state of an instance in Consul, and the step state whose symbol the table shows for it.
STEP_STATE_BY_HEALTH = {"passing": "done", "warning": "waiting", "critical": "failing"}
# The HTTP statuses with which Consul rejects a name that cannot be part of a path, such as `a//b`
# (a redirect to `a/b`, with 307 in newer builds), or that has control characters. Its catalogue
# accepts any name, from any node.
INVALID_NAME_STATUSES = (301, 307, 400)
NO_SERVICES_MESSAGE = "no container publishes a port; or their nodes have `services: off`"


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "services",
        run,
        example="nodeagent services",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    """Return 0, whatever is running; raises HostError if Consul does not answer."""
    require_node("services")
    from nodeagent.machine.probes.local_probes import LocalProbes

    listed = read(LocalProbes())
    if arguments.json:
        print(json.dumps(listed, indent=2))
    else:
        sys.stdout.write(format_table(listed, wrap_text.columns()))
    return Exit.OK


def read(probes: Probes) -> JsonObject:
    """Return every service with its instances, as `--json` prints it (docs/services.schema.json).

    A service has no instances if Consul rejects a query for its name. Raises HostError where Consul
    does not answer.
    """
    services = []
    for name in sorted(_get_from_consul(probes, "catalog/services")):
        if name in RESERVED_SERVICE_NAMES:
            continue
        quoted_name = urllib.parse.quote(name, safe="")
        entries = _get_from_consul(
            probes, f"health/service/{quoted_name}", refusals=INVALID_NAME_STATUSES
        )
        instances = []
        for entry in entries or ():
            if entry["Service"]["Service"] == name:  # Consul's lookup ignores case
                instances.append(_instance_entry(entry))
        if instances or entries is None:
            instances.sort(key=lambda instance: instance["place"])
            services.append({"name": name, "instances": instances})
    return {"schema_version": SCHEMA_VERSION, "services": one_line_each(services)}


def _get_from_consul(probes: Probes, path: str, refusals: tuple[int, ...] = ()) -> Any:
    """Return Consul's response body; None if the status is one of `refusals`."""
    answer = probes.get(f"{CONSUL_API}/{path}?stale", timeout_s=TIMEOUT_S)  # also without a leader
    if answer.status in refusals:
        return None
    if answer.status != 200:
        raise HostError("ask", "Consul", f"{answer.status} {answer.body}")
    return answer.body


def _instance_entry(entry: JsonObject) -> JsonObject:
    service = entry["Service"]
    meta = nested_object(service, "Meta")
    address = service["Address"] or entry["Node"]["Address"]
    statuses = {check["Status"] for check in entry["Checks"]}
    worst = [status for status in ("critical", "warning") if status in statuses]
    return {
        "place": f"{address}:{service.get('Port', 0)}",
        "state": worst[0] if worst else "passing",
        "node": entry["Node"]["Node"],
        "container": meta.get("container", ""),
        "image": meta.get("image", ""),
    }


def format_table(listed: JsonObject, columns: int) -> str:
    """Return the result of `read` as a table for a terminal `columns` wide."""
    services = listed["services"]
    if not services:
        return "\n".join(wrap_text.wrap_paragraph(NO_SERVICES_MESSAGE, columns)) + "\n"
    rows, notes = [], []
    for service in services:
        name = service["name"]
        if not service["instances"]:
            rows.append((STATE_SYMBOLS["failing"], name[:MAX_INVALID_NAME_LENGTH], "", "", ""))
            notes.append("Consul cannot look up this service name")
        for instance in service["instances"]:
            symbol = STATE_SYMBOLS[STEP_STATE_BY_HEALTH[instance["state"]]]
            image = instance["image"].rpartition("/")[2]
            rows.append((symbol, name, instance["place"], instance["node"], image))
            notes.append("")
            name = ""  # shown only for the first instance
    return "\n".join(table_lines((), rows, columns, indent="  ", notes=notes)) + "\n"
