"""Reads what the running Engine says of itself, as in `docker info`, and tries its proxies."""

from __future__ import annotations

import urllib.parse
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.query import (
    query_engine,
)
from nodeagent.machine.model import JsonObject, effective_options
from nodeagent.shared.findings import Facts
from nodeagent.spec.daemon_json import Options

PROXY_PORTS = {"https": 443, "socks5": 1080}  # by the scheme of a URL without a port


class EngineInfoFacts(TypedDict, total=False):
    """What checks need of GET /info and GET /version; nothing while the Engine is down."""

    version: str
    api: list[str]  # the oldest and the newest API version that it supports
    options: Options
    driver: str
    root: str
    warnings: list[str]
    firewall: str
    proxies: dict[str, str]


def read_engine_info(context: Context) -> EngineInfoFacts:
    """Query the Engine. That makes it run several programs, so use `Context.cached`."""
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    info = query_engine(context, "/info")
    version = query_engine(context, "/version")
    firewall = nested_object(info, "FirewallBackend")
    warnings = info.get("Warnings") or []
    return {
        "version": info.get("ServerVersion", ""),
        "api": [version.get("MinAPIVersion", ""), version.get("ApiVersion", "")],
        "options": effective_options(info),
        "driver": info.get("Driver", ""),
        "root": info.get("DockerRootDir", ""),
        "warnings": [str(warning) for warning in warnings],
        "firewall": firewall.get("Driver", ""),
        "proxies": _probe_proxies(context, info),
    }


def _probe_proxies(context: Context, info: JsonObject) -> dict[str, str]:
    """Return the result of connecting to each of the Engine's proxies, by `HOST:PORT`."""
    answers = {}
    for key in ("HttpProxy", "HttpsProxy"):
        url = urllib.parse.urlsplit(info.get(key, ""))
        if url.hostname:
            port = url.port or PROXY_PORTS.get(url.scheme, 80)
            answers[f"{url.hostname}:{port}"] = context.probes.connect(url.hostname, port)
    return answers


INFO = FactSource("engine.info", lambda context: context.cached(read_engine_info))


def running_info(facts: Facts) -> EngineInfoFacts:
    """Return the running Engine's answer to GET /info; {} if it is not known."""
    return facts.known(INFO) or {}


def running_options(facts: Facts) -> Options:
    """Return the options that the running Engine shows in GET /info; {} if they are not known."""
    return running_info(facts).get("options") or {}
