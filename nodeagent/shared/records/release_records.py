"""What the nodes need to know of the releases that laptop/deploy/releases/releases.py stores."""

from __future__ import annotations

import base64
import urllib.parse
import zlib
from collections.abc import Mapping

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject, nested_object

RELEASE_LABEL = "nodeagent.release"  # of a config that stores a release: its number
RESULT_LABEL = "nodeagent.release-result"
RESULT_UP = "up"  # of a release whose services have all been up
RELEASES_PATH = "/configs?filters=" + urllib.parse.quote(f'{{"label": ["{RELEASE_LABEL}"]}}')


@frozen_dataclass
class StoredServices:
    """A release's services."""

    services: Mapping[str, JsonObject]  # by the full name
    others: tuple[str, ...] = ()  # the stack's services that it has left alone
    rollback_to: int = 0

    @classmethod
    def parse(cls, data: str) -> StoredServices:
        """Read the `Data` of a release's config. A damaged one has no services."""
        return json_records.parse(cls, release_text(data)) or cls({})

    def spec_of(self, name: str) -> JsonObject:
        return nested_object(self.services.get(name, {}), "spec")


def release_text(data: str) -> str:
    """Return the JSON in the `Data` of a release's config; "" if it is damaged."""
    try:
        return zlib.decompress(base64.b64decode(data)).decode()
    except (ValueError, zlib.error):
        return ""


def listed_services(data: str) -> set[str]:
    """Return the names of the services in the `Data` of a release's config."""
    return set(StoredServices.parse(data).services)


def service_specs(data: str) -> list[JsonObject]:
    """Return the specs of the services in the `Data` of a release's config."""
    content = StoredServices.parse(data)
    return list(map(content.spec_of, content.services))


def is_rollback(data: str) -> bool:
    """Whether `rollback` has stored the release with this `Data`."""
    return bool(StoredServices.parse(data).rollback_to)
