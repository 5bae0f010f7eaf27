"""Compose's variable interpolation: in `.env`, in an `env_file`, and in a stack file's values.

https://docs.docker.com/reference/compose-file/interpolation/
"""

from __future__ import annotations

import io
import re
from collections.abc import Mapping
from pathlib import Path

from dotenv.parser import parse_stream

from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.file_limits import MAX_LEVELS, STACK_FILE
from nodeagent.machine import input_file
from nodeagent.spec import document

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_REFERENCE = re.compile(rf"\$(?:(?P<dollar>\$)|(?P<name>{_NAME})|\{{)")
_BRACED = re.compile(rf"({_NAME})(?:(:?)([-?+])(.*))?", re.DOTALL)


class VariableError(ValueError):
    """A text cannot be expanded. `name` is the variable that is not set, if that is the reason."""

    def __init__(self, message: str, name: str = "") -> None:
        super().__init__(message)
        self.name = name


def expand(text: str, variables: Mapping[str, str], level: int = 0) -> str:
    """Replace `$NAME`, `${NAME}` with its modifiers, and `$$`; raises VariableError."""
    result, position = "", 0
    while found := _REFERENCE.search(text, position):
        result += text[position : found.start()]
        position = found.end()
        if found["dollar"]:
            result += "$"
        elif found["name"]:
            result += _value_of(found["name"], variables, level)
        else:
            end = _closing_brace(text, position)
            result += _value_of(text[position:end], variables, level)
            position = end + 1
        if len(result) > STACK_FILE.max_bytes:
            raise VariableError(f"its variables have more than {STACK_FILE.max_bytes} characters")
    return result + text[position:]


def _closing_brace(text: str, start: int) -> int:
    depth = 1
    for brace in re.compile(r"[{}]").finditer(text, start):
        depth += 1 if brace[0] == "{" else -1
        if depth == 0:
            return brace.start()
    raise VariableError("`${` has no closing brace")


def _value_of(reference: str, variables: Mapping[str, str], level: int) -> str:
    found = _BRACED.fullmatch(reference)
    if found is None or level > MAX_LEVELS:
        raise VariableError("`${` does not begin a variable such as ${NAME} or ${NAME:-default}")
    name, colon, operator, argument = found.groups()
    is_set = bool(variables.get(name)) if colon else name in variables
    if operator == "+":
        return expand(argument, variables, level + 1) if is_set else ""
    if is_set:
        return variables[name]
    if operator == "-":
        return expand(argument, variables, level + 1)
    message = f"the variable {name} is {'empty' if name in variables else 'not set'}"
    raise VariableError(f"{message}: {argument}" if argument else message, name)


def read_env_file(path: Path, outer: Mapping[str, str], problems: list[Problem]) -> dict[str, str]:
    """Return a file's variables. In their values, those of `outer` take precedence."""
    variables: dict[str, str] = {}
    for binding in parse_stream(io.StringIO(read_text(path))):
        written = binding.original.string
        line = binding.original.line + written.count("\n", 0, len(written) - len(written.lstrip()))
        if binding.error:
            problems.append(Problem(str(path), line, "", "cannot be read", "write: NAME='value'"))
        if binding.key is None:
            continue
        if binding.value is None:
            variables |= {binding.key: outer[binding.key]} if binding.key in outer else {}
            continue
        quote = written.partition("=")[2].lstrip(" \t")[:1]
        value = binding.value.replace("\\$", "$$") if quote == '"' else binding.value
        try:
            variables[binding.key] = (
                value if quote == "'" else expand(value, {**variables, **outer})
            )
        except VariableError as error:
            hint = f"for a literal $, use single quotes: {binding.key}='…'"
            problems.append(Problem(str(path), line, binding.key, str(error), hint))
            variables[binding.key] = value
    return variables


def read_bytes(path: Path) -> bytes:
    """Return a file that belongs to a stack; raises SpecError."""
    try:
        return document.read_bytes(path, STACK_FILE)
    except document.LimitError as error:
        raise error.in_file(str(path)) from None
    except OSError as error:
        problem = Problem(str(path), None, "", f"cannot be read: {error.strerror}")
        raise SpecError((problem,)) from None


def read_text(path: Path) -> str:
    """Return a text file with Unix line ends, in whichever Unicode encoding it was saved."""
    try:
        text = input_file.decode(read_bytes(path))
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise SpecError((Problem(str(path), None, "", "is not Unicode text", "save it as UTF-8"),))
    return re.sub(r"\r\n?", "\n", text)
