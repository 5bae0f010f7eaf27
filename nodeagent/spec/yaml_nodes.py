"""Handles YAML mappings with arbitrary keys, such as `engine.options`.

PyYAML's constructor turns keys such as `on` and `1` into other types, and silently keeps the last
of two equal keys. These functions work on the nodes before the constructor runs, when each key is
still as it was written and has its line number.
"""

from __future__ import annotations

from collections.abc import Iterator

import yaml

from nodeagent.core.frozen_dataclass import frozen_dataclass

STRING_TAG = "tag:yaml.org,2002:str"  # the YAML tag of a string


@frozen_dataclass
class RepeatedKey:
    """A key that one mapping has twice."""

    name: str
    first_line: int  # counted from 1, as is `line`
    line: int


def mappings(node: yaml.Node) -> Iterator[yaml.MappingNode]:
    """Yield every mapping in a node, the node itself included."""
    if isinstance(node, yaml.MappingNode):
        yield node
        for _, value in node.value:
            yield from mappings(value)
    elif isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from mappings(item)


def tag_keys_as_strings(node: yaml.Node) -> None:
    """Have the constructor return each key in a node as the text that was written."""
    for mapping in mappings(node):
        for key, _ in mapping.value:
            if isinstance(key, yaml.ScalarNode):
                key.tag = STRING_TAG


def repeated_keys(node: yaml.Node) -> Iterator[RepeatedKey]:
    """Yield each repetition of a key in one mapping, for all mappings in a node."""
    for mapping in mappings(node):
        first_lines: dict[str, int] = {}
        for key, _ in mapping.value:
            if not isinstance(key, yaml.ScalarNode):
                continue
            line = key.start_mark.line + 1
            if key.value in first_lines:
                yield RepeatedKey(key.value, first_lines[key.value], line)
            else:
                first_lines[key.value] = line
