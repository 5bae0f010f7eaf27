"""The health check that a container's own settings ask for, as Consul's API takes it.

Consul makes it as root on this machine, and what it finds stands in the catalogue, which every node
can read. The settings come with images, so anybody may have written them. Therefore a check asks
nobody but the container's own port, and only with what changes nothing there.

The answer can still redirect Consul elsewhere, and older versions cannot be told to stay (1.8
refuses `DisableRedirects`, known since 1.9.17). So of any answer no more is kept than its status
and its last byte, less than which Consul does not take. What else keeps it from the metadata
service is in nodeagent-consul.service.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from nodeagent.machine.model import JsonObject

INTERVAL = "10s"  # of a check that somebody asked for, and that names none
# The authority of a URL ends where the path begins, with a slash. What Go's net/url refuses later,
# so that the check would fail for ever, is no path either.
PATH = re.compile(r"/(?:[!-$&-~]|%[0-9A-Fa-f]{2}){0,1023}")
METHODS = ("GET", "HEAD", "OPTIONS")
STATUSES = ("passing", "warning", "critical")
# Times as Go has them, such as 1m30s. It takes up to 292 years.
TIME = re.compile(r"(?:[0-9]{1,9}(?:\.[0-9]{1,9})?(?:ms|s|m|h))+")
TIME_PART = re.compile(r"([0-9.]+)(ms|s|m|h)")
UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
LONGEST_S = 366 * 86400

Settings = Mapping[str, str]  # by their names without SERVICE_ and in small letters


def read(settings: Settings, place: str) -> JsonObject:
    """Return the check that the settings ask for; {} for none.

    `place` is the container's own, ip:port. Raises ValueError, which names the setting that asks
    for something else.
    """
    check = _question(settings, place)
    if check:
        check["Interval"] = _time(settings, "check_interval") or INTERVAL
        timeout = _time(settings, "check_timeout")
        if timeout:
            check["Timeout"] = timeout
    elif settings.get("check_ttl"):
        check = {"TTL": _time(settings, "check_ttl")}
    if check and settings.get("check_initial_status"):
        check["Status"] = _one_of(STATUSES, settings, "check_initial_status")
    return check


def _question(settings: Settings, place: str) -> JsonObject:
    """Return what Consul is to ask the container itself; {} for nothing."""
    for scheme in ("http", "https"):
        path = settings.get(f"check_{scheme}")
        if not path:
            continue
        if not PATH.fullmatch(path):
            raise ValueError(f"{_full_name(f'check_{scheme}')} has to be a path, such as /health")
        method = "GET"
        if settings.get(f"check_{scheme}_method"):
            method = _one_of(METHODS, settings, f"check_{scheme}_method")
        check = {"HTTP": f"{scheme}://{place}{path}", "Method": method, "OutputMaxSize": 1}
        # A certificate names the service, and is asked for by an address here.
        return {**check, "TLSSkipVerify": True} if scheme == "https" else check
    if settings.get("check_tcp"):
        return {"TCP": place}
    if settings.get("check_grpc"):
        return {
            "GRPC": place,
            "GRPCUseTLS": bool(settings.get("check_grpc_use_tls")),
            "TLSSkipVerify": bool(settings.get("check_tls_skip_verify")),
        }
    return {}


def _one_of(allowed: tuple[str, ...], settings: Settings, name: str) -> str:
    value = settings[name]
    if value not in allowed:
        raise ValueError(f"{_full_name(name)} has to be one of {', '.join(allowed)}")
    return value


def _time(settings: Settings, name: str) -> str:
    """Return a time as it was given; "" for none."""
    text = settings.get(name, "")
    if not text:
        return ""
    seconds = 0.0
    if TIME.fullmatch(text):
        for number, unit in TIME_PART.findall(text):
            seconds += float(number) * UNITS_S[unit]
    if not 0 < seconds <= LONGEST_S:
        raise ValueError(f"{_full_name(name)} has to be a time, such as 10s or 1m30s")
    return text


def _full_name(name: str) -> str:
    return f"SERVICE_{name.upper()}"
