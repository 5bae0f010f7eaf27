"""The JSON Schema of the spec, made from the table of its keys in spec.py."""

from __future__ import annotations

import dataclasses
from typing import Any

from nodeagent.spec import value_types
from nodeagent.spec.reader import KeyField
from nodeagent.spec.spec import Spec, plain


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of `node.yaml`, for editors and other tools.

    It is made from the table that `parse` reads by. What more than one key decides is not in it.
    """
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "nodeagent node.yaml",
        **_schema_of(Spec),
    }


def _schema_of(section: type) -> dict[str, Any]:
    """Return the schema of a section's keys."""
    properties = {}
    required = []
    for field in dataclasses.fields(section):
        properties[field.name] = _schema_of_key(field)
        if field.default is dataclasses.MISSING:
            required.append(field.name)
    schema: dict[str, Any] = {
        "type": "object",
        "additionalProperties": False,
        "properties": properties,
    }
    if required:
        schema["required"] = required
    return schema


def _schema_of_key(field: KeyField) -> dict[str, Any]:
    """Return the schema of one key's value."""
    kind = field.metadata["kind"]
    schema: dict[str, Any] = {"description": field.metadata["doc"]}
    if not isinstance(kind, value_types.Kind):
        return {**schema, **_schema_of(kind), "type": ["object", "null"]}
    if field.default is None:
        return {**schema, "anyOf": [kind.schema, {"type": "null"}]}
    schema |= kind.schema
    if field.default is not dataclasses.MISSING:
        schema["default"] = plain(field.default)
    return schema
