"""Reads the Engine's API for all sources of facts.

Nothing touches the Engine's socket while its unit is inactive, because systemd would then start the
Engine. A source returns an empty value instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.collect import Context
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import PROBE_LABEL

SOCKET = f"unix:{paths.ENGINE_SOCKET}:"
CALL_TIMEOUT_S = 0.6


def query_engine(context: Context, path: str, timeout_s: float = CALL_TIMEOUT_S) -> Any:
    """Return the body of the Engine's answer; raises HostError for any status but 200.

    It also does while the Engine's unit is inactive, which a connection would start.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        raise HostError("ask", "the Docker Engine", "it does not run")
    answer = context.probes.get(f"{SOCKET}{path}", timeout_s=timeout_s)
    if answer.status != 200:
        cause = f"status {answer.status}: {answer.body}"
        raise HostError("ask the Engine for", path, shorten(cause, 200))
    return answer.body


def networks_with_driver(
    context: Context, driver: str, timeout_s: float
) -> list[JsonObject] | None:
    """Return the Engine's networks of one driver; None where it does not list them."""
    if not context.is_active(paths.ENGINE_UNIT):
        return None
    path = f"/networks?filters=%7B%22driver%22:%5B%22{driver}%22%5D%7D"
    try:
        networks = query_engine(context, path, timeout_s)
    except HostError:  # a manager without a leader does not answer
        return None
    return networks if isinstance(networks, list) else []


def object_or_empty(value: Any) -> JsonObject:
    """Return a JSON object as it is, and {} for anything else."""
    return dict(value) if isinstance(value, Mapping) else {}


def text_field(answer: JsonObject, key: str) -> str:
    """Return a field as text; "" if the Engine leaves it out."""
    return str(answer.get(key, ""))


def list_containers(context: Context) -> list[JsonObject]:
    """Return all containers, stopped ones too, except those that `diagnose` starts."""
    listed = query_engine(context, "/containers/json?all=1")
    containers = map(object_or_empty, listed if isinstance(listed, list) else ())
    return [each for each in containers if PROBE_LABEL not in object_or_empty(each.get("Labels"))]
