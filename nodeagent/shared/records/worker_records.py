"""Writes records that workers read, in a form that cannot hold a command, an error or an output.

Root on any worker reads the keys below `worker/`, and no filter finds every password in a text. So
such a record has only numbers, booleans, `Literal`s and `Name`s.
"""

from __future__ import annotations

import dataclasses
import re
import typing
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from nodeagent.core import json_records

#: The name or id of a node, service, task or volume; a port or a subnet; a digest; a reason code.
Name = Annotated[str, "name"]

_NAME = re.compile(r"[\w.-]{0,253}|[0-9a-f.:]{1,45}/\w{1,4}", re.ASCII)


def is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def to_json(record: object) -> Any:
    """Return a record as `records.to_json` does, with "" for each `Name` that is none.

    Raises TypeError if its type has a field for free text, such as a plain `str`.
    """
    return json_records.to_json(_names_only(type(record), record))


def _names_only(annotation: Any, value: Any) -> Any:
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if annotation == Name:
        return value if is_name(value) else ""
    if annotation in (int, float, bool) or (origin is Literal and value in arguments):
        return value
    if origin is Annotated:
        return _names_only(arguments[0], value)
    if origin is tuple:
        return tuple(_names_only(arguments[0], item) for item in value)
    if origin is Mapping:
        key_type, item_type = arguments
        return {_names_only(key_type, key): _names_only(item_type, value[key]) for key in value}
    if dataclasses.is_dataclass(annotation):
        fields = typing.get_type_hints(annotation, include_extras=True).items()
        members = {name: _names_only(hint, getattr(value, name)) for name, hint in fields}
        return dataclasses.replace(value, **members)
    raise TypeError(f"a record for workers cannot have a field of type {annotation}")
