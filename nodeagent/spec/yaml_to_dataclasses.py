"""Turns the YAML of a spec into dataclasses, and finds every mistake in it.

The fields of the dataclass (`keys_and_defaults/`) define the keys. The metadata of each field has a
`kind`, the `ValueType` that validates its value, and a `doc`, which describes the key. A `kind`
that is itself a dataclass stands for a section of keys.

The reader works on YAML nodes instead of Python values, because only nodes have line numbers.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

import yaml

from nodeagent.core.errors import Problem
from nodeagent.spec import (
    document,
    validate_engine_options,
    value_types,
    yaml_nodes,
    yaml_syntax_errors,
)

KeyField = dataclasses.Field[Any]  # describes one key of the spec, with its kind and its doc


class Reader:
    """Reads one text. It continues after a problem, so that all problems are found."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.problems: list[Problem] = []
        self.lines: dict[str, int] = {}  # where each key was first given, as `consul.image`
        self.sections: set[str] = set()  # those that were given with a mapping, as `engine.log`
        self.engine_options: dict[str, Any] = {}  # the valid ones, also if the text has problems

    def add_problem(self, path: str, message: str, hint: str = "", line: int | None = None) -> None:
        """Add a problem with a key; its line is that of the key unless another one is given."""
        line = line or self.lines.get(path)
        problem = Problem(self.file, line, path, message, hint)
        self.problems.append(problem)

    def read(self, text: str, cls: type) -> Any:
        """Return the text as a `cls`, or None if it has problems; raises SpecError for no YAML."""
        tree = document.compose(text, self.file, loader=document.LoaderWithoutAnchors)
        if isinstance(tree, yaml.MappingNode):
            return self._read_mapping(cls, tree, "")
        self._report_missing_mapping(tree)
        return None

    def _report_missing_mapping(self, tree: yaml.Node | None) -> None:
        """Report a text that is empty, or holds something other than a mapping."""
        content = "is empty"
        if tree is not None:
            content = f"holds {value_types.format_value(document.construct(tree, self.file))}"
        hint = ""
        if isinstance(tree, yaml.ScalarNode):
            hint = yaml_syntax_errors.describe_typo(tree.value)
        self.add_problem("", f"{content}; a mapping of keys to values is needed", hint)

    def _read_mapping(self, cls: type, node: yaml.MappingNode, path: str) -> Any:
        """Return a `cls`, or None if there was any problem so far.

        `path` is the prefix of its keys' names, such as `consul.`; "" at the top level.
        """
        fields = {field.name: field for field in dataclasses.fields(cls)}
        values: dict[str, Any] = {}
        for key_node, value_node in node.value:
            written_key = document.construct(key_node, self.file)
            key = _display_name(written_key)
            key_path = path + key
            line = key_node.start_mark.line + 1
            first_line = self.lines.setdefault(key_path, line)
            if key not in fields:
                hint = _hint_for_unknown(key, written_key, fields)
                self.add_problem(key_path, "unknown key", hint, line)
            elif key in values:
                hint = f"first on line {first_line}; keep one"
                self.add_problem(key_path, "given twice", hint, line)
            else:
                values[key] = self._read_field(fields[key], value_node, key_path)

        for key, field in fields.items():
            is_required = field.default is dataclasses.MISSING
            if is_required and key not in values:
                kind = field.metadata["kind"]
                message = f"is missing; allowed: {kind.expected}"
                self.add_problem(path + key, message, field.metadata["doc"])
        if self.problems:
            return None
        return cls(**values)

    def _read_field(self, field: KeyField, node: yaml.Node, path: str) -> Any:
        """Return the value of one key, in its normal form; None if it is invalid."""
        kind = field.metadata["kind"]
        if not isinstance(kind, value_types.ValueType):
            if isinstance(node, yaml.MappingNode):
                self.sections.add(path)
                return self._read_mapping(kind, node, f"{path}.")
            kind = value_types.SECTION
        if kind is value_types.OPTIONS and isinstance(node, yaml.MappingNode):
            return self._read_engine_options(node, path)

        value = document.construct(node, self.file)
        may_be_empty = kind is value_types.SECTION or field.default is None
        if value is None and may_be_empty:
            return field.default  # `consul:` with everything below it commented out

        hint = kind.error_hint(value)
        if hint is not None:
            hint = _typo_hint(value, kind) or hint
            message = f"found {value_types.format_value(value)}; allowed: {kind.expected}"
            self.add_problem(path, message, hint)
            return None
        normal_value = kind.normalize(value)
        if isinstance(normal_value, list):
            return tuple(normal_value)
        return normal_value

    def _read_engine_options(self, node: yaml.MappingNode, path: str) -> dict[str, Any]:
        """Return the valid options of `engine.options`, and report each of the others."""
        yaml_nodes.tag_keys_as_strings(node)
        for repeated in yaml_nodes.repeated_keys(node):
            hint = f"first on line {repeated.first_line}; keep one"
            self.add_problem(f"{path}.{repeated.name}", "given twice", hint, repeated.line)
        options = validate_engine_options.normalize(document.construct(node, self.file))
        for key_node, _ in node.value:
            self.lines[f"{path}.{key_node.value}"] = key_node.start_mark.line + 1
        for key, value in options.items():
            message, hint = validate_engine_options.problem_and_hint(key, value)
            if not message:
                self.engine_options[key] = value
                continue
            if not message.isprintable():
                message = ascii(message)
            self.add_problem(path, message, hint, self.lines.get(f"{path}.{key}"))
        return self.engine_options


def _typo_hint(value: Any, kind: value_types.ValueType) -> str:
    """Describe the typo that may have made a value invalid; "" if none is found."""
    if not isinstance(value, str):
        return ""
    if kind is value_types.SECTION:
        return yaml_syntax_errors.describe_typo(value)
    return yaml_syntax_errors.describe_lookalike(value)


def _display_name(key: Any) -> str:
    """Return a key as the operator would recognise it, on one line."""
    if isinstance(key, str) and re.fullmatch(r"[\w.-]{1,60}", key):
        return key
    return value_types.format_value(key)


def _hint_for_unknown(name: str, key: Any, known: Mapping[str, Any]) -> str:
    """Return a hint for a key that its section does not have."""
    if name == "role":
        return "a cluster file has none: user-data --role says it"
    typo = yaml_syntax_errors.describe_typo(str(key))
    if typo:
        return typo
    known_keys = ", ".join(known)
    return value_types.did_you_mean(name, known) or f"known: {known_keys}"
