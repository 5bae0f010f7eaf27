"""Translates the health check in a container's settings into a check for Consul's API.

Consul runs the check as root on this machine, and stores its output in the catalogue, which every
node can read. The settings come with images, so anybody may have written them. Therefore a check
connects only to the container's own port, and only with requests that change nothing.

The response can still redirect Consul elsewhere, and older versions cannot be kept from following
(1.8 refuses `DisableRedirects`, known since 1.9.17). So only a response's status and its last byte
are stored, which is the least that Consul allows. nodeagent-consul.service has the other measures
that keep Consul from the metadata service.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from nodeagent.core.quantities import DAY_S
from nodeagent.machine.model import JsonObject

DEFAULT_INTERVAL = "10s"  # of a check whose settings name none
# The interval of the TCP check on a port. That a container has stopped is noticed without it,
# unless no agent runs here.
PORT_INTERVAL = "30s"
PORT_TIMEOUT = "5s"
# The TTL of the check that mirrors a HEALTHCHECK, which is never to expire. Every change is sent to
# Consul, and a stopped agent says nothing about the container's health.
ENDLESS_TTL = "87600h"
# A path has to begin with a slash, which ends the authority of a URL. What Go's net/url would
# refuse later is invalid, too, because the check would fail for ever.
PATH = re.compile(r"/(?:[!-$&-~]|%[0-9A-Fa-f]{2}){0,1023}")
METHODS = ("GET", "HEAD", "OPTIONS")
STATUSES = ("passing", "warning", "critical")
# Durations in Go's format, such as 1m30s. Go accepts up to 292 years.
DURATION = re.compile(r"(?:[0-9]{1,9}(?:\.[0-9]{1,9})?(?:ms|s|m|h))+")
DURATION_PART = re.compile(r"([0-9.]+)(ms|s|m|h)")
UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
MAX_DURATION_S = 366 * DAY_S

#: The settings that a check is made from. Registrator's `check_script` and `check_cmd` are not.
SETTINGS = (
    *("check_http", "check_http_method", "check_https", "check_https_method", "check_tcp"),
    *("check_grpc", "check_grpc_use_tls", "check_tls_skip_verify"),
    *("check_interval", "check_timeout", "check_ttl", "check_initial_status"),
)

Settings = Mapping[str, str]  # by their lower-case names without SERVICE_


def from_settings(settings: Settings, endpoint: str) -> JsonObject:
    """Return the check that the settings ask for; {} for none.

    `endpoint` is the container's own ip:port. Raises ValueError, which names the invalid setting.
    """
    check = _probe_definition(settings, endpoint)
    if check:
        check["Interval"] = _duration(settings, "check_interval") or DEFAULT_INTERVAL
        timeout = _duration(settings, "check_timeout")
        if timeout:
            check["Timeout"] = timeout
    elif settings.get("check_ttl"):
        check = {"TTL": _duration(settings, "check_ttl")}
    if check and settings.get("check_initial_status"):
        check["Status"] = _one_of(STATUSES, settings, "check_initial_status")
    return check


def _probe_definition(settings: Settings, endpoint: str) -> JsonObject:
    """Return the HTTP, TCP or gRPC request that Consul is to make; {} for none."""
    for scheme in ("http", "https"):
        path = settings.get(f"check_{scheme}")
        if not path:
            continue
        if not PATH.fullmatch(path):
            raise ValueError(f"{_full_name(f'check_{scheme}')} has to be a path, such as /health")
        method = "GET"
        if settings.get(f"check_{scheme}_method"):
            method = _one_of(METHODS, settings, f"check_{scheme}_method")
        check = {"HTTP": f"{scheme}://{endpoint}{path}", "Method": method, "OutputMaxSize": 1}
        # A certificate names the service, but the check connects to an IP address.
        return {**check, "TLSSkipVerify": True} if scheme == "https" else check
    if settings.get("check_tcp"):
        return {"TCP": endpoint}
    if settings.get("check_grpc"):
        return {
            "GRPC": endpoint,
            "GRPCUseTLS": bool(settings.get("check_grpc_use_tls")),
            "TLSSkipVerify": bool(settings.get("check_tls_skip_verify")),
        }
    return {}


def _one_of(allowed: tuple[str, ...], settings: Settings, name: str) -> str:
    """Return the value of a setting; raises ValueError if it is not allowed."""
    value = settings[name]
    if value not in allowed:
        raise ValueError(f"{_full_name(name)} has to be one of {', '.join(allowed)}")
    return value


def _duration(settings: Settings, name: str) -> str:
    """Return a duration as it was given, or "" if it is not set; raises ValueError."""
    text = settings.get(name, "")
    if not text:
        return ""
    seconds = 0.0
    if DURATION.fullmatch(text):
        for number, unit in DURATION_PART.findall(text):
            seconds += float(number) * UNITS_S[unit]
    if not 0 < seconds <= MAX_DURATION_S:
        raise ValueError(f"{_full_name(name)} has to be a time, such as 10s or 1m30s")
    return text


def _full_name(name: str) -> str:
    return f"SERVICE_{name.upper()}"
