"""`@frozen_dataclass` is held to what `@dataclass(frozen=True)` does."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pytest

from nodeagent.core.frozen_dataclass import frozen_dataclass


def outcome(decorator: Any, expression: str) -> object:
    """The value of an expression about classes with this decorator, or the type of its error."""

    @decorator
    class Node:
        name: str
        token: str = field(default="", repr=False)
        seen: int = field(default=0, compare=False)
        labels: tuple[str, ...] = field(default_factory=tuple)

        def __post_init__(self) -> None:
            object.__setattr__(self, "name", self.name.lower())

    @decorator(kw_only=True)
    class Server(Node):
        is_leader: bool

    @decorator
    class Empty:
        pass

    names = {
        **vars(dataclasses),
        "Node": Node,
        "Server": Server,
        "Empty": Empty,
        "replace": replace,
    }
    try:
        return repr(eval(expression, names))
    except (TypeError, AttributeError) as error:
        return type(error)


@pytest.mark.parametrize(
    "expression",
    [
        "Node('A', 'secret', labels=('x',))",
        "vars(Server('a', is_leader=True, seen=2))",
        "replace(Node('a', 't'), name='B') == Node('b', 't')",
        "(Node('a', seen=1) == Node('a'), Node('a', 't') == Node('a'), Node('a') == 'a')",
        "Node('a') == Server('a', is_leader=False)",
        "len({Node('a', seen=1), Node('a'), Node('b'), Empty(), Empty()})",
        "hash(Node('a', labels=[]))",
        "Node()",
        "Node('a', name='b')",
        "Node('a', colour='red')",
        "Server('a', '', 0, (), True)",
        "setattr(Node('a'), 'name', 'b')",
        "delattr(Node('a'), 'name')",
        "(Node.seen, [each.name for each in fields(Server)])",
    ],
)
def test_frozen_dataclass_does_what_the_standard_decorator_does(expression: str) -> None:
    expected = outcome(partial(dataclass, frozen=True), expression)
    assert outcome(frozen_dataclass, expression) == expected
