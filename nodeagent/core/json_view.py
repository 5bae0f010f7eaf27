"""Declares typed attributes for a JSON object of another program's API.

    class Mount(JsonView):
        source = text("Source")
        driver = text("VolumeOptions.DriverConfig.Name")

An attribute is read when it is first used, so a long list of objects costs next to nothing. If its
key is missing, null or of another type, it has its empty value: Go leaves empty values out, and no
answer may cause a traceback.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, TypeVar

T = TypeVar("T")
NANOSECONDS = 1e9  # in a second


class JsonView:
    """A JSON object. `data` has all of it, to be compared or sent back; it may hold passwords."""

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
    """Declare a duration of Go, which JSON has in nanoseconds."""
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
