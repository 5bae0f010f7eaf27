"""Turn the YAML of a spec into dataclasses, and find every mistake in it.

Which keys there are is told by the fields of the dataclass (`spec.py`). Each has in its metadata a
`kind`, which judges its value, and a `doc`, which says what the key is for. A `kind` that is itself
a dataclass stands for a section of keys.

The reader works on YAML's nodes instead of Python's values, as only nodes know their lines.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

import yaml

from nodeagent.errors import Problem
from nodeagent.spec import daemon_json_schema, document, value_types, yaml_nodes

KeyField = dataclasses.Field[Any]  # describes one key of the spec, with its kind and its doc


class Reader:
    """Reads one text. After a problem it goes on, to find the others."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.problems: list[Problem] = []
        self.lines: dict[str, int] = {}  # where each key was first given, as `consul.image`

    def complain(self, path: str, message: str, hint: str = "", line: int | None = None) -> None:
        """Add a problem with a key; its line is that of the key unless another one is given."""
        line = line or self.lines.get(path)
        problem = Problem(self.file, line, path, message, hint)
        self.problems.append(problem)

    def document(self, text: str, cls: type) -> Any:
        """Return a `cls`, or None after a complaint. Raises what yaml raises."""
        tree = yaml.compose(text, document.Loader)
        if self._has_anchor_or_tag(text):
            return None
        if isinstance(tree, yaml.MappingNode):
            return self._mapping(cls, tree, "")
        self._complain_of_no_mapping(tree)
        return None

    def _complain_of_no_mapping(self, tree: yaml.Node | None) -> None:
        """Complain about a text that has something else than keys, or nothing at all."""
        content = "is empty"
        if tree is not None:
            content = f"holds {value_types.shown(_value(tree))}"
        hint = ""
        if isinstance(tree, yaml.ScalarNode):
            hint = document.typing_slip(tree.value)
        self.complain("", f"{content}; a mapping of keys to values is needed", hint)

    def _has_anchor_or_tag(self, text: str) -> bool:
        """Complain about the first anchor or tag: with them a key's line says nothing."""
        events: Any = yaml.parse(text, document.Loader)
        for event in events:
            for feature in ("anchor", "tag"):
                name = getattr(event, feature, None)
                if name:
                    message = f"the {feature} {name} has no place in a spec"
                    line = event.start_mark.line + 1
                    self.complain("", message, line=line)
                    return True
        return False

    def _mapping(self, cls: type, node: yaml.MappingNode, path: str) -> Any:
        """Return a `cls`, or None if there was any problem so far.

        `path` is what its keys' names begin with, as `consul.`; "" at the top.
        """
        fields = {field.name: field for field in dataclasses.fields(cls)}
        values: dict[str, Any] = {}
        for key_node, value_node in node.value:
            written_key = _value(key_node)
            key = _name(written_key)
            key_path = path + key
            line = key_node.start_mark.line + 1
            first_line = self.lines.setdefault(key_path, line)
            if key not in fields:
                hint = _hint_for_unknown(key, written_key, fields)
                self.complain(key_path, "unknown key", hint, line)
            elif key in values:
                hint = f"first on line {first_line}; keep one"
                self.complain(key_path, "given twice", hint, line)
            else:
                values[key] = self._field(fields[key], value_node, key_path)

        for key, field in fields.items():
            is_required = field.default is dataclasses.MISSING
            if is_required and key not in values:
                kind = field.metadata["kind"]
                message = f"is missing; allowed: {kind.expected}"
                self.complain(path + key, message, field.metadata["doc"])
        if self.problems:
            return None
        return cls(**values)

    def _field(self, field: KeyField, node: yaml.Node, path: str) -> Any:
        """Return the value of one key, in its normal form; None after a complaint."""
        kind = field.metadata["kind"]
        if not isinstance(kind, value_types.Kind):
            if isinstance(node, yaml.MappingNode):
                return self._mapping(kind, node, f"{path}.")
            kind = value_types.SECTION

        value = self._engine_options(node, path) if kind is value_types.OPTIONS else _value(node)
        may_be_empty = kind is value_types.SECTION or field.default is None
        if value is None and may_be_empty:
            return field.default  # `consul:` with everything below it commented out

        hint = kind.fault(value)
        if hint is not None:
            hint = _slip_in(value, kind) or hint
            message = f"found {value_types.shown(value)}; allowed: {kind.expected}"
            self.complain(path, message, hint)
            return None
        normal_value = kind.normal(value)
        if isinstance(normal_value, list):
            return tuple(normal_value)
        return normal_value

    def _engine_options(self, node: yaml.Node, path: str) -> Any:
        """Return the mapping of `engine.options` as daemon.json is to have it."""
        yaml_nodes.take_keys_as_texts(node)
        for key in yaml_nodes.repeated_keys(node):
            hint = f"first on line {key.first_line}; keep one"
            self.complain(f"{path}.{key.name}", "given twice", hint, key.line)
        return daemon_json_schema.as_meant(_value(node))


def _slip_in(value: Any, kind: value_types.Kind) -> str:
    """Return which slip of the keyboard may have made a value wrong; "" if none is found."""
    if not isinstance(value, str):
        return ""
    if kind is value_types.SECTION:
        return document.typing_slip(value)
    return document.look_alike(value)


def _name(key: Any) -> str:
    """Return a key as the operator would recognise it, on one line."""
    if isinstance(key, str) and re.fullmatch(r"[\w.-]{1,60}", key):
        return key
    return value_types.shown(key)


def _hint_for_unknown(name: str, key: Any, known: Mapping[str, Any]) -> str:
    """Return what somebody may have meant by a key that is not known in its place."""
    if name == "role":
        return "a cluster file has none: user-data --role says it"
    slip = document.typing_slip(str(key))
    if slip:
        return slip
    known_keys = ", ".join(known)
    return value_types.meant(name, known) or f"known: {known_keys}"


def _value(node: yaml.Node) -> Any:
    """Return what a part of a YAML document stands for in Python."""
    constructor = yaml.constructor.SafeConstructor()
    return constructor.construct_document(node)
