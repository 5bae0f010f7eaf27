"""Reads Consul's API for all sources of facts, with the ACL tokens of this node's agent."""

from __future__ import annotations

from typing import Any

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, parse_json_object, parse_json_or_none
from nodeagent.machine.consul.responses import is_consul_page
from nodeagent.machine.model import JsonObject

HTTP = f"http://127.0.0.1:{port_numbers.CONSUL_HTTP_PORT}"
MAX_TEXT = 160  # characters of an error or of a check's output


def query_consul(
    context: Context, path: str, token: str = "token", timeout_s: float = 0.3
) -> tuple[Any, str]:
    """Return the body of `GET /v1/PATH` and "", sending the token of this name.

    On failure, return None and the error: `timeout`, `refused`, `403 ACL not found`, ….

    The token file is read only once Consul's root page has been seen. So a user who is not root
    learns that Consul is down, and is not stopped by the file's permissions first.
    """
    # Not with `Context.cached`, or each source would wait for the others' timeouts too.
    if not context.has_seen_consul:
        try:
            page = context.probes.get(f"{HTTP}/").body
        except HostError as error:
            return None, error.cause
        if not is_consul_page(str(page)):
            return None, "not Consul"
        context.has_seen_consul = True
    secret = str(context.cached(_read_tokens).get(token) or "")
    headers = {"X-Consul-Token": secret} if secret else {}
    try:
        response = context.probes.get(f"{HTTP}/v1/{path}", headers, timeout_s)
    except HostError as error:
        return None, error.cause
    body = response.body
    if response.status == 200:
        return body, ""
    if response.status == 429:  # autopilot reports unhealthy servers so, with JSON as text
        return parse_json_or_none(body) if isinstance(body, str) else body, ""
    return None, f"{response.status} {str(body).strip()[:MAX_TEXT]}"


def _read_tokens(context: Context) -> JsonObject:
    return parse_json_object(context.read_text(paths.CONSUL_TOKENS))
