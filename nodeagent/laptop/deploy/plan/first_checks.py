"""Lets a new task be checked every second until it is healthy. This module has no side effects.

A task gets no traffic before its first health check has passed, which the Engine runs after one
whole `interval`. Only during `start_period` does it use `start_interval` (moby daemon/health.go).
"""

from __future__ import annotations

from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import (
    DEFAULT_HEALTH_INTERVAL_S,
    DEFAULT_HEALTH_RETRIES,
    HealthCheck,
    SwarmService,
)
from nodeagent.shared.added_settings import HEALTH_CHECK

START_INTERVAL_S = 1.0
#: For an image that declares a volume. A Swarm kills an unhealthy task, which Compose never does,
#: and a database that is killed while it creates its files may not start on them again.
DATABASE_START_PERIOD_S = 300.0
_SECOND_NS = 10**9


def with_first_checks(spec: JsonObject, image: ImageContents) -> JsonObject:
    """Return the spec with the `start_period` and `start_interval` that its file lacks."""
    spec = HEALTH_CHECK.remove(spec)
    service = SwarmService.with_spec(spec)
    own, inherited = service.template.health_check, HealthCheck(dict(image.health_check or {}))
    if not (own if own.test else inherited).is_on:
        return spec
    interval_s = own.interval_s or inherited.interval_s or DEFAULT_HEALTH_INTERVAL_S
    period_s = inherited.start_period_s
    if interval_s > START_INTERVAL_S:  # as long as Compose would wait for the check to pass
        period_s += interval_s * (own.retries or inherited.retries or DEFAULT_HEALTH_RETRIES)
    if image.volumes:
        period_s = max(period_s, DATABASE_START_PERIOD_S)
    added_s = {}
    if period_s and not own.start_period_s:
        added_s["StartPeriod"] = period_s
    if (period_s or own.start_period_s) and not own.start_interval_s:
        added_s["StartInterval"] = min(START_INTERVAL_S, inherited.start_interval_s or interval_s)
    if own.test and not added_s:
        return spec
    return HEALTH_CHECK.add(spec, {key: round(it * _SECOND_NS) for key, it in added_s.items()})
