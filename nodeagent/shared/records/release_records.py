"""What the nodes need to know of the releases that laptop/deploy/releases/releases.py stores."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject, nested_object

RELEASE_LABEL = "nodeagent.release"  # of a config that stores a release: its number
RESULT_LABEL = "nodeagent.release-result"
RESULT_UP = "up"  # of a release whose services have all been up


@frozen_dataclass
class _Services:
    services: Mapping[str, JsonObject]  # by the full name
    rollback_to: int = 0


def release_text(data: str) -> str:
    """Return the JSON in the `Data` of a release's config; "" if it is damaged."""
    try:
        return zlib.decompress(base64.b64decode(data)).decode()
    except (ValueError, zlib.error):
        return ""


def listed_services(data: str) -> set[str]:
    """Return the names of the services in the `Data` of a release's config."""
    content = json_records.parse(_Services, release_text(data))
    return set(content.services) if content else set()


def service_specs(data: str) -> list[JsonObject]:
    """Return the specs of the services in the `Data` of a release's config."""
    content = json_records.parse(_Services, release_text(data))
    return [nested_object(each, "spec") for each in content.services.values()] if content else []


def is_rollback(data: str) -> bool:
    """Whether `rollback` has stored the release with this `Data`."""
    content = json_records.parse(_Services, release_text(data))
    return bool(content and content.rollback_to)
