"""Changes settings in the text of a spec, and keeps its comments, its order and its layout.

The text is edited at the positions that PyYAML reports. The result is read back, and where it does
not mean what it should (anchors can do that), the whole spec is written anew instead.
"""

from __future__ import annotations

import contextlib
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any

import yaml

from nodeagent.core.errors import SpecError
from nodeagent.spec import document, flat_settings, spec
from nodeagent.spec.flat_settings import Key
from nodeagent.spec.keys_and_defaults.top_level import Cluster


def with_settings(text: str, desired: Cluster, keys: Sequence[Key]) -> str:
    """Return a text that reads as `desired`, made by setting or removing only these keys in it."""
    values = flat_settings.flatten(desired)
    with contextlib.suppress(SpecError):
        edited = text if text.endswith("\n") or not text else f"{text}\n"
        for key in sorted(keys, key=lambda key: key not in values):  # so that no section is emptied
            edited = _set_key(edited, key, values)
        if spec.parse(edited, "", type(desired), desired.consul.image) == desired:
            return edited
    return _dump(spec.dump(desired))


def lines_by_key(text: str) -> dict[Key, int]:
    """Return the line of every key in a valid YAML text, also of those that name sections."""
    return dict(_keys_below(document.compose(text), ()))


def _keys_below(node: yaml.Node | None, path: Key) -> Iterator[tuple[Key, int]]:
    if isinstance(node, yaml.MappingNode) and len(path) < flat_settings.MAX_DEPTH:
        for name, value in node.value:
            key = (*path, str(name.value))
            yield key, name.start_mark.line + 1
            yield from _keys_below(value, key)


def overlay(text: str, overrides: str) -> str:
    """Return a valid spec's text with the settings of another, partial one; comments are lost."""
    merged = _overlay(document.compose(text), document.compose(overrides))
    return str(yaml.serialize(merged))


def _overlay(node: Any, overrides: Any, depth: int = 0) -> Any:
    if overrides is None:
        return node
    are_sections = isinstance(node, yaml.MappingNode) and isinstance(overrides, yaml.MappingNode)
    if not are_sections or depth == flat_settings.MAX_DEPTH:
        return overrides
    entries = {str(name.value): (name, value) for name, value in node.value}
    for name, value in overrides.value:
        _, former = entries.get(str(name.value), (None, None))
        entries[str(name.value)] = (name, _overlay(former, value, depth + 1))
    return yaml.MappingNode(node.tag, list(entries.values()))


def _set_key(text: str, key: Key, values: flat_settings.Settings) -> str:
    """Rewrite the innermost entry on the way to `key` that stands on lines of its own."""
    section = document.compose(text)
    if section is None:  # it is empty, or has only comments
        return text + _entry_text(key[:1], values, indent=0)
    if not _is_block_mapping(section):
        return _dump(flat_settings.nest(values))
    depth = 1
    while True:
        path = key[:depth]
        entry = next((entry for entry in section.value if entry[0].value == path[-1]), None)
        has_values_below = any(other[:depth] == path for other in values)
        if entry is None or path == key or not (has_values_below and _is_block_mapping(entry[1])):
            break
        section = entry[1]
        depth += 1
    new_text = _entry_text(path, values, indent=section.value[0][0].start_mark.column)
    if entry is None:
        end = _end_of_line(text, section)
        return text[:end] + new_text + text[end:]
    name, value = entry
    start = name.start_mark.index - name.start_mark.column
    end = _end_of_line(text, value)
    comment = text[_last_node(value).end_mark.index : end]
    if comment.strip() and new_text:
        new_text = new_text.rstrip("\n") + comment
    return text[:start] + new_text + text[end:]


def _entry_text(path: Key, values: flat_settings.Settings, indent: int) -> str:
    """Return the lines of the entry at `path`; "" if all below it has its default."""
    below = {
        key[len(path) - 1 :]: value for key, value in values.items() if key[: len(path)] == path
    }
    if not below:
        return ""
    return textwrap.indent(_dump(flat_settings.nest(below)), " " * indent)


def _is_block_mapping(node: yaml.Node) -> bool:
    return isinstance(node, yaml.MappingNode) and not node.flow_style


def _last_node(node: Any) -> Any:
    """Return the node with which a value ends. A block's own end is after the comments below it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return node


def _end_of_line(text: str, node: yaml.Node) -> int:
    """Return the position after the line on which a value ends."""
    return text.index("\n", _last_node(node).end_mark.index - 1) + 1


class _Dumper(yaml.SafeDumper):
    """Writes lists on one line, as the manual does."""


def _represent_list(dumper: _Dumper, items: list[Any]) -> yaml.Node:
    return dumper.represent_sequence("tag:yaml.org,2002:seq", items, flow_style=True)


_Dumper.add_representer(list, _represent_list)


def _dump(content: dict[str, Any]) -> str:
    return yaml.dump(content, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000)
