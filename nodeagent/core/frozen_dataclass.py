"""`@frozen_dataclass`, an equivalent of `@dataclass(frozen=True)` that takes a sixth of the time.

For each frozen class, the standard decorator writes the source of six methods and compiles it. The
agent loads over 200 such classes, and that would be more than a third of the time of its imports.
Here the standard decorator only collects the fields, so that `field`, `fields` and `replace` work
as usual, and the six methods are ordinary functions.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import MISSING, Field, FrozenInstanceError, dataclass, field, fields
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, overload

if TYPE_CHECKING:
    from typing_extensions import dataclass_transform  # `typing` has it from Python 3.11 on
else:

    def dataclass_transform(**_options: object) -> Callable[[Any], Any]:
        return lambda decorator: decorator


T = TypeVar("T")


@overload
def frozen_dataclass(cls: type[T], /) -> type[T]: ...
@overload
def frozen_dataclass(*, kw_only: bool) -> Callable[[type[T]], type[T]]: ...
@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen_dataclass(cls: Any = None, /, *, kw_only: bool = False) -> Any:
    """Make a class a frozen dataclass. A field cannot have `init=False` or its own `hash`."""
    if cls is None:
        return partial(frozen_dataclass, kw_only=kw_only)
    # For a missing docstring, `dataclass` would compute a signature, which leaves 20 kB of garbage.
    cls.__doc__ = cls.__doc__ or cls.__name__
    dataclass(init=False, repr=False, eq=False, kw_only=kw_only)(cls)
    cls.__init__ = _make_init(cls)
    cls.__eq__, cls.__hash__ = _make_eq_and_hash(cls)
    cls.__repr__ = _repr
    cls.__setattr__ = cls.__delattr__ = _refuse_change
    return cls


def _make_init(cls: Any) -> Callable[..., None]:
    all_fields = fields(cls)
    positional_names = [each.name for each in all_fields if not each.kw_only]
    defaults = {each.name: each.default for each in all_fields}
    without_default = [each for each in all_fields if each.default is MISSING]
    post_init = getattr(cls, "__post_init__", None)

    def init(self: object, /, *arguments: object, **keywords: object) -> None:
        given = keywords
        if arguments:
            given = dict(zip(positional_names, arguments), **keywords)  # noqa: B905 - it is slower
            if len(given) != len(arguments) + len(keywords):
                raise TypeError(f"{cls.__name__} got too many arguments, or one of them twice")
        values = vars(self)
        values |= defaults
        values |= given
        if len(values) != len(defaults):
            raise TypeError(f"{cls.__name__} has no field {min(given.keys() - defaults.keys())!r}")
        for each in without_default:
            if each.name not in given:
                values[each.name] = _from_factory(cls, each)
        if post_init is not None:
            post_init(self)

    return init


def _from_factory(cls: type, missing: Field[Any]) -> object:
    if missing.default_factory is not MISSING:
        return missing.default_factory()
    raise TypeError(f"{cls.__name__} needs the argument {missing.name!r}")


def _make_eq_and_hash(cls: Any) -> tuple[Callable[[Any, Any], Any], Callable[[Any], int]]:
    compared_names = [each.name for each in fields(cls) if each.compare]
    compared_values = operator.attrgetter("__class__", *compared_names)

    def eq(self: object, other: object) -> Any:
        if type(other) is not type(self):
            return NotImplemented
        return compared_values(self) == compared_values(other)

    def hash_(self: object) -> int:
        return hash(compared_values(self))

    return eq, hash_


def _repr(self: Any) -> str:
    shown = [f"{each.name}={getattr(self, each.name)!r}" for each in fields(self) if each.repr]
    return f"{type(self).__qualname__}({', '.join(shown)})"


def _refuse_change(_self: object, name: str, *_value: object) -> NoReturn:
    raise FrozenInstanceError(f"cannot change the field {name!r}")
