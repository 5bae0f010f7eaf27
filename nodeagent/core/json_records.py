"""Reads dataclasses from JSON by their type annotations, and writes them as JSON.

Every record that the program keeps in a file or in Consul goes through here. Such a text may be
damaged, or come from an older or a newer release:

- A key that the dataclass lacks is ignored, and a field that the JSON lacks gets its default.
- A value of the wrong type, or a missing field without a default, makes the whole record invalid.

The types for the JSON of other programs' APIs are declared with `JsonView`.
"""

from __future__ import annotations

import binascii
import dataclasses
import functools
import json
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, cast

from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass

Record = TypeVar("Record")

#: A time or a duration in seconds. What is negative or absurdly large is invalid.
Seconds = Annotated[float, "seconds"]


@frozen_dataclass
class Key:
    """The JSON key of a field, where it is not the field's name: `Annotated[str, Key("why")]`."""

    name: str


class _Field(NamedTuple):
    name: str
    key: str
    annotation: Any
    is_required: bool


def parse(record_type: type[Record], text: str | bytes | None) -> Record | None:
    """Return the record in a text; None if there is no text, or the record is invalid."""
    try:
        return load(record_type, text) if text else None
    except ValueError:
        return None


def parse_complete(record_type: type[Record], text: str) -> Record | None:
    """Like `parse`, but even a field that has a default must be present."""
    try:
        data = json_text.parse(text)
        record = from_json(record_type, data)
    except ValueError:
        return None
    return record if to_json(record).keys() <= data.keys() else None


def load(record_type: type[Record], text: str | bytes) -> Record:
    """Return the record in a text; raises ValueError, which says what is wrong with it."""
    return from_json(record_type, json_text.parse(text))


def from_json(record_type: type[Record], data: object) -> Record:
    """Return the record in JSON that is parsed already; raises ValueError as `load` does."""
    data = _expect(dict, data, record_type.__name__)
    values = {}
    for field in _fields(cast(type, record_type)):
        if field.key in data:
            values[field.name] = convert(field.annotation, data[field.key], field.key)
        elif field.is_required:
            raise ValueError(f"{field.key} is missing")
    return record_type(**values)


def dump(record: object) -> str:
    """Return a record as JSON on one line, with its fields in their order."""
    return json.dumps(record, default=_one_level)


def to_json(value: object) -> Any:
    """Return a record, or a value in one, as the dictionaries and lists that `json` takes."""
    return json.loads(dump(value))  # noqa: TID251  it is our own text


def _one_level(value: Any) -> object:
    if isinstance(value, bytes):
        return binascii.b2a_base64(value, newline=False).decode()
    if isinstance(value, Mapping):
        return dict(value)
    return {field.key: getattr(value, field.name) for field in _fields(cast(type, type(value)))}


@functools.cache
def _fields(record_type: Any) -> tuple[_Field, ...]:
    annotations = typing.get_type_hints(record_type, include_extras=True)
    fields = []
    for field in dataclasses.fields(record_type):
        annotation = annotations[field.name]
        extras = getattr(annotation, "__metadata__", ())
        key = next((extra.name for extra in extras if isinstance(extra, Key)), field.name)
        is_required = field.default is field.default_factory  # both are dataclasses.MISSING
        fields.append(_Field(field.name, key, annotation, is_required))
    return tuple(fields)


def convert(annotation: Any, value: Any, key: str) -> Any:
    """Return a JSON value as the annotated type; `key` names it in the ValueError."""
    if annotation is Any:
        return value
    if annotation in (str, int, bool, None):
        return _expect(annotation or types.NoneType, value, key)
    if annotation is float:
        return float(value) if type(value) is int else _expect(float, value, key)
    if annotation is bytes:
        return binascii.a2b_base64(_expect(str, value, key))
    if typing.get_origin(annotation) is None:
        return from_json(annotation, value)
    return _convert_generic(annotation, value, key)


def _convert_generic(annotation: Any, value: Any, key: str) -> Any:
    """The same for a type with arguments, such as `tuple[str, ...]` or `int | None`."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        converted = convert(arguments[0], value, key)
        return json_text.valid_seconds(converted) if "seconds" in arguments else converted
    if origin is Literal:
        if value not in arguments:
            raise ValueError(f"{key} has an unknown value")
        return value
    if origin in (typing.Union, types.UnionType):  # only `X | None`
        return None if value is None else convert(arguments[0], value, key)
    if origin in (tuple, list, Sequence):  # only of items of one type
        converted = [convert(arguments[0], item, key) for item in _expect(list, value, key)]
        return tuple(converted) if origin is tuple else converted
    if origin in (dict, Mapping):
        items = _expect(dict, value, key).items()
        return {name: convert(arguments[1], item, key) for name, item in items}
    raise TypeError(f"a record cannot have a field of type {annotation}")


def _expect(json_type: type[Record], value: object, key: str) -> Record:
    if type(value) is not json_type:  # for isinstance, True would be an int
        raise ValueError(f"{key} is of type {type(value).__name__}, not {json_type.__name__}")
    return value


# -- Views of API objects

T = TypeVar("T")
NANOSECONDS = 1e9  # in a second


class JsonView:
    """A JSON object from another program's API, with typed attributes.

        class Mount(JsonView):
            source = text("Source")
            driver = text("VolumeOptions.DriverConfig.Name")

    An attribute is read on first use, so a long list of objects costs next to nothing. If its key
    is missing, null or of another type, it has its empty value: Go omits empty values, and no
    response may cause a traceback.

    `data` is the whole object, for comparing it or sending it back. It may contain passwords.
    """

    def __init__(self, data: object = None) -> None:
        if isinstance(data, JsonView):
            data = data.data
        self.data: dict[str, Any] = data if isinstance(data, dict) else {}

    def __bool__(self) -> bool:
        return bool(self.data)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, type(self)) and self.data == other.data

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.data.get('ID', '')})"


def attribute(path: str, convert: Callable[[Any], T]) -> cached_property[T]:
    """Declare the value at a path of keys such as `Spec.Name`; `convert` gets None if it has none.

    With a view's class for `convert`, the attribute is a view of that part.
    """

    def read(view: JsonView) -> T:
        value: Any = view.data
        for key in path.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        return convert(value)

    return cached_property(read)


def text(path: str, default: str = "") -> cached_property[str]:
    return attribute(path, lambda value: value if value and isinstance(value, str) else default)


def number(path: str, default: int = 0) -> cached_property[int]:
    return attribute(path, lambda value: value if isinstance(value, int) else default)


def seconds(path: str, default: float = 0.0) -> cached_property[float]:
    """Declare a Go duration, which is encoded in nanoseconds."""
    return attribute(path, lambda value: value / NANOSECONDS if isinstance(value, int) else default)


def flag(path: str) -> cached_property[bool]:
    return attribute(path, bool)


def is_present(path: str) -> cached_property[bool]:
    """Declare whether there is a value at all, even an empty one."""
    return attribute(path, lambda value: value is not None)


def mapping(path: str) -> cached_property[dict[str, Any]]:
    return attribute(path, lambda value: value if isinstance(value, dict) else {})


def texts(path: str) -> cached_property[list[str]]:
    return attribute(path, lambda value: _members(value, str))


def views(path: str, view: Callable[[Any], T]) -> cached_property[list[T]]:
    """Declare a list of objects."""
    return attribute(path, lambda value: [view(each) for each in _members(value, dict)])


def _members(value: object, kind: type[T]) -> list[T]:
    return [each for each in value if isinstance(each, kind)] if isinstance(value, list) else []
