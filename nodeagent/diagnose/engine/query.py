"""Reads the Engine's API for all sources of facts.

Nothing touches the Engine's socket while its unit is inactive, because systemd would then start the
Engine. A source returns an empty value instead.
"""

from __future__ import annotations

import contextlib
import json
import urllib.parse
from typing import Any

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import Context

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


def try_engine_query(
    context: Context, path: str, timeout_s: float = CALL_TIMEOUT_S, **filters: list[str]
) -> Any:
    """Return the body of the Engine's answer; None on any failure, which other checks report."""
    if filters:
        path += f"?filters={urllib.parse.quote(json.dumps(filters))}"
    with contextlib.suppress(HostError):
        return query_engine(context, path, timeout_s)
    return None
