"""Generates the JSON Schema of the spec from the dataclasses in keys.py."""

from __future__ import annotations

import dataclasses
from typing import Any

from nodeagent.spec import value_types
from nodeagent.spec.spec import KeyField, Spec, tuple_as_list


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of `node.yaml`, for editors and other tools.

    It is generated from the same dataclasses that `parse` uses. It omits the rules that involve
    more than one key.
    """
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "nodeagent node.yaml",
        **_section_schema(Spec),
    }


def _section_schema(section: type) -> dict[str, Any]:
    """Return the schema of a section's keys."""
    properties = {}
    required = []
    for field in dataclasses.fields(section):
        properties[field.name] = _key_schema(field)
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


def _key_schema(field: KeyField) -> dict[str, Any]:
    """Return the schema of one key's value."""
    kind = field.metadata["kind"]
    schema: dict[str, Any] = {"description": field.metadata["doc"]}
    if not isinstance(kind, value_types.ValueType):
        return {**schema, **_section_schema(kind), "type": ["object", "null"]}
    if field.default is None:
        return {**schema, "anyOf": [kind.schema, {"type": "null"}]}
    schema |= kind.schema
    if field.default is not dataclasses.MISSING:
        schema["default"] = tuple_as_list(field.default)
    return schema
