"""Edits specs: changes settings in their text, and compares two of them key by key."""

from __future__ import annotations

import contextlib
import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import yaml

from nodeagent.core.errors import SpecError
from nodeagent.spec import document, spec
from nodeagent.spec.keys import Cluster

Key = tuple[str, ...]  # the path to a setting, such as ("engine", "options", "debug")
Settings = Mapping[Key, Any]  # without those that have their default; no value is None

# Sections go no deeper than the keys of daemon.json, whose values are compared as a whole.
MAX_DEPTH = 3


class _Dumper(yaml.SafeDumper):
    """Writes lists on one line, as the manual does."""


def _represent_list(dumper: _Dumper, items: list[Any]) -> yaml.Node:
    return dumper.represent_sequence("tag:yaml.org,2002:seq", items, flow_style=True)


_Dumper.add_representer(list, _represent_list)


# -- Editing the text


def with_settings(text: str, desired: Cluster, keys: Sequence[Key]) -> str:
    """Return a text that reads as `desired`, made by setting or removing only these keys in it.

    The text is edited at the positions that PyYAML reports, which keeps its comments, order and
    layout. The result is parsed again. If it is not the desired spec, as can happen with anchors,
    the whole text is regenerated instead.
    """
    values = flatten(desired)
    with contextlib.suppress(SpecError):
        edited = text if text.endswith("\n") or not text else f"{text}\n"
        for key in sorted(keys, key=lambda key: key not in values):  # so that no section is emptied
            edited = _set_key(edited, key, values)
        if spec.parse(edited, "", type(desired), desired.consul.image) == desired:
            return edited
    return _dump(spec.dump(desired))


def lines_by_key(text: str) -> dict[Key, int]:
    """Return the line of every key in a valid YAML text, including the keys of sections."""
    return dict(_keys_below(document.compose(text), ()))


def _keys_below(node: yaml.Node | None, path: Key) -> Iterator[tuple[Key, int]]:
    if isinstance(node, yaml.MappingNode) and len(path) < MAX_DEPTH:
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
    if not are_sections or depth == MAX_DEPTH:
        return overrides
    entries = {str(name.value): (name, value) for name, value in node.value}
    for name, value in overrides.value:
        _, former = entries.get(str(name.value), (None, None))
        entries[str(name.value)] = (name, _overlay(former, value, depth + 1))
    return yaml.MappingNode(node.tag, list(entries.values()))


def _set_key(text: str, key: Key, values: Settings) -> str:
    """Rewrite the innermost entry on the way to `key` that occupies whole lines."""
    section = document.compose(text)
    if section is None:  # it is empty, or has only comments
        return text + _entry_text(key[:1], values, indent=0)
    if not _is_block_mapping(section):
        return _dump(nest(values))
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


def _entry_text(path: Key, values: Settings, indent: int) -> str:
    """Return the lines of the entry at `path`; "" if all below it has its default."""
    below = {
        key[len(path) - 1 :]: value for key, value in values.items() if key[: len(path)] == path
    }
    if not below:
        return ""
    return textwrap.indent(_dump(nest(below)), " " * indent)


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


def _dump(content: dict[str, Any]) -> str:
    return yaml.dump(content, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000)


# -- Flat settings


def flatten(cluster: Cluster) -> dict[Key, Any]:
    """Return the settings of a spec or a cluster file."""
    return _flatten(spec.dump(cluster), ())


def _flatten(section: Mapping[str, Any], path: Key) -> dict[Key, Any]:
    settings: dict[Key, Any] = {}
    for name, value in section.items():
        key = (*path, name)
        if isinstance(value, Mapping) and value and len(key) < MAX_DEPTH:
            settings |= _flatten(value, key)
        elif value is not None:
            settings[key] = value
    return settings


def nest(settings: Settings) -> dict[str, Any]:
    """Return settings in the sections of a spec, as plain data for YAML."""
    content: dict[str, Any] = {}
    for key, value in settings.items():
        section = content
        for name in key[:-1]:
            section = section.setdefault(name, {})
        if value == {}:  # an empty section, such as `engine.log`, to which other keys may add
            section.setdefault(key[-1], {})
        else:
            section[key[-1]] = value
    return content


def dotted(key: Key) -> str:
    return ".".join(key)


def format_value(value: object) -> str:
    """Return a setting's value in one line, as it could be written in YAML."""
    if value is None:
        return "(default)"
    if isinstance(value, list):
        return f"[{', '.join(map(format_value, value))}]"
    return value if isinstance(value, str) else json.dumps(value)
