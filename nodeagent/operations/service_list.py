"""Which services people run in the cluster and where, for `nodeagent services`.

Consul tells it to everybody, so this needs no token. It leaves out the services that describe the
cluster itself. Root on a worker writes what Consul has of that worker's containers, so all of it is
made plain words.
"""

from __future__ import annotations

import urllib.parse
from typing import Any

from nodeagent import paths
from nodeagent.agent.status import MARKS, SCHEMA_VERSION, paragraph, wrapped
from nodeagent.errors import HostError
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import OWN_SERVICES, JsonObject
from nodeagent.machine.probe_protocol import Probes
from nodeagent.machine.terminal_text import one_line_each

HTTP = f"http://127.0.0.1:{paths.CONSUL_HTTP_PORT}/v1"
MAX_SHOWN = 80  # characters of a name that is none
TIMEOUT_S = 5.0  # of each question
# The state of an instance in Consul, and the state of a step that has the same mark in the table.
STATES = {"passing": "done", "warning": "waiting", "critical": "failing"}
# How Consul refuses a name that is no part of a path, such as `a//b` (a redirect to `a/b`), or has
# control characters. Its catalogue takes any name, from every node.
NO_NAME = (301, 400)
NONE = "no container publishes a port; or their nodes have `services: off`, or an older nodeagent"


def read(probes: Probes) -> JsonObject:
    """Return every service with its instances, as `--json` prints it (docs/services.schema.json).

    A service has no instances where Consul cannot be asked for its name. Raises HostError where
    Consul does not answer.
    """
    services = []
    for name in sorted(_ask(probes, "catalog/services")):
        if name in OWN_SERVICES:
            continue
        quoted_name = urllib.parse.quote(name, safe="")
        entries = _ask(probes, f"health/service/{quoted_name}", refusals=NO_NAME)
        instances = []
        for entry in entries or ():
            if entry["Service"]["Service"] == name:  # Consul finds it in other capitals, too
                instances.append(_instance(entry))
        if instances or entries is None:
            instances.sort(key=lambda instance: instance["place"])
            services.append({"name": name, "instances": instances})
    return {"schema_version": SCHEMA_VERSION, "services": one_line_each(services)}


def _ask(probes: Probes, path: str, refusals: tuple[int, ...] = ()) -> Any:
    """Return Consul's answer; None for one of these refusals."""
    answer = probes.get(f"{HTTP}/{path}?stale", timeout_s=TIMEOUT_S)  # also without a leader
    if answer.status in refusals:
        return None
    if answer.status != 200:
        raise HostError("ask", "Consul", f"{answer.status} {answer.body}")
    return answer.body


def _instance(entry: JsonObject) -> JsonObject:
    service = entry["Service"]
    meta = section(service, "Meta")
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


def text(listed: JsonObject, columns: int) -> str:
    """Return what `read` found as a table for a terminal `columns` wide."""
    services = listed["services"]
    if not services:
        return "\n".join(paragraph(NONE, columns)) + "\n"
    names = [service["name"] for service in services if service["instances"]]
    name_width = min(max(map(len, names), default=0), 24)
    lines = []
    for service in services:
        name = service["name"]
        if not service["instances"]:
            head = f"  {MARKS['failing']}  "
            lines += wrapped(
                head, f"{name[:MAX_SHOWN]}: nobody finds a service of this name", "", columns
            )
        for instance in service["instances"]:
            mark = MARKS[STATES[instance["state"]]]
            if len(name) > name_width:
                name = f"{name[: name_width - 1]}…"
            head = f"  {mark}  {name:{name_width}}  {instance['place']:21}  "
            image = instance["image"].rpartition("/")[2]
            what = f"{instance['node']}  {image}".strip()
            lines += wrapped(head, what, "", columns)
            name = ""  # it stands before the first instance alone
    return "\n".join(lines) + "\n"
