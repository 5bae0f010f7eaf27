"""Compose's variable interpolation: in `.env`, in an `env_file`, and in a stack file's values.

https://docs.docker.com/reference/compose-file/interpolation/
"""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any

from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.file_limits import MAX_LEVELS, STACK_FILE
from nodeagent.laptop.deploy.read.project import Place
from nodeagent.laptop.deploy.read.urls import ValueInUrl, find_in_urls
from nodeagent.machine import input_file
from nodeagent.spec import document

MAX_MISSING_VARIABLES = 20  # that are reported for one value
DIRECTORY_VARIABLES = ("HOME", "PWD")  # their values are paths on this computer

Reason = tuple[str, str]  # a message and its fix

_NONE: Mapping[str, str] = MappingProxyType({})
_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_REFERENCE = re.compile(rf"\$(?:(?P<dollar>\$)|(?P<name>{_NAME})|\{{)")
_USED_NAME = re.compile(rf"\$\$|\$\{{?({_NAME})")
_BRACED = re.compile(rf"({_NAME})(?:(:?)([-?+])(.*))?", re.DOTALL)
_PASSWORD_HASH = re.compile(r"\$(\d\w?|apr1|argon2\w*|pbkdf2[\w-]*|scrypt|g?y|[PHS])\$")
_UNNAMED = "has a $ before a word that is not a defined variable"

_MAX_ENV_FILE_LENGTH = 4 * STACK_FILE.max_bytes
_STATEMENT = re.compile(
    r"""[^\S\n]* (?:export[^\S\n]+)?
    (?P<name> [\w.\[\]-]+ (?=[^\S\n]*:(?![\w.:-]+=))  # `A: b`, but `A:B=c` sets A:B
           | [^=\#\s]+ ) [^\S\n]*
    (?: (?P<equals>[=:]) [^\S\n]*
        (?: (?: '(?P<single> (?:\\.|[^'\\])* )' | "(?P<double> (?:\\.|[^"\\])* )" )
            (?= [^\S\n]* (?:[\w.\[\]-]+ [^\S\n]*)? [\#\n=] )  # not as in 'it's'
          | (?P<bare> (?!['"]|[^\S\n]) [^\n]* ) )
      | (?=[\#\n]) )""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPED = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}
_ESCAPE = re.compile(r'\\([abfnrtv"\\$]|0[0-9]{0,3})')


class VariableError(ValueError):
    """A text cannot be expanded. `name` is the variable that is not set, if that is the reason."""

    def __init__(self, message: str, name: str = "", hint: str = "") -> None:
        super().__init__(message)
        self.name = name
        self.hint = hint
        self.is_braced = True  # otherwise the name may be a part of a password


@dataclass
class VariableUse:
    """Which variables the files refer to."""

    names: set[str] = field(default_factory=set)
    #: The variables of env files that are derived from DIRECTORY_VARIABLES.
    local_names: set[str] = field(default_factory=lambda: set(DIRECTORY_VARIABLES))
    env_files: dict[Path, Mapping[str, str]] = field(default_factory=dict, repr=False)
    in_urls: list[ValueInUrl] = field(default_factory=list, repr=False)

    def add(self, text: str) -> None:
        self.names |= _names_in(text)

    def add_urls(self, text: str, expanded: str, known: Mapping[str, str], place: Place) -> None:
        """Record the variables that a text has put into a URL's login or query."""
        if "://" in expanded:
            for name in sorted(_names_in(text)):
                self.in_urls += find_in_urls(name, known.get(name, ""), expanded, place)

    def is_local(self, text: str) -> bool:
        """Whether a text refers to $HOME or $PWD, directly or through another variable."""
        return not self.local_names.isdisjoint(_names_in(text))


def _names_in(text: str) -> set[str]:
    return set(_USED_NAME.findall(text)) - {""}


def expand(text: str, variables: Mapping[str, str], level: int = 0) -> str:
    """Replace `$NAME`, `${NAME}` with its modifiers, and `$$`; raises VariableError."""
    result, position = "", 0
    while found := _REFERENCE.search(text, position):
        result += text[position : found.start()]
        position = found.end()
        if found["dollar"]:
            result += "$"
        elif found["name"] in variables:
            result += variables[found["name"]]
        elif found["name"]:
            error = VariableError(f"the variable {found['name']} is not set", found["name"])
            error.is_braced = False
            raise error
        else:
            end = _closing_brace(text, position)
            result += _value_of(text[position:end], variables, level)
            position = end + 1
        if len(result) > STACK_FILE.max_bytes:
            raise VariableError(f"its variables have more than {STACK_FILE.max_bytes} characters")
    return result + text[position:]


def expand_or_explain(
    text: str, variables: Mapping[str, str], fallbacks: Mapping[str, str], env_file: Path
) -> tuple[str, list[Reason]]:
    """Return a stack file's value after its expansion, or else all reasons why that fails."""
    reasons: list[Reason] = []
    assumed: dict[str, str] = {}
    given: Any = variables  # ChainMap writes only to its first mapping
    while len(reasons) < MAX_MISSING_VARIABLES:
        try:
            return expand(text, variables), reasons
        except VariableError as error:
            if error.name not in fallbacks:
                reasons.append(_explain(error, text, env_file))
            if not error.name:
                break
            assumed[error.name] = fallbacks.get(error.name) or "?"
            variables = ChainMap(assumed, given)
    return text, reasons


def _explain(error: VariableError, text: str, env_file: Path) -> Reason:
    """Name the variable, unless it looks more like a part of a password or of its hash."""
    if not error.name:
        return str(error), error.hint or "write $$ for a $"
    is_word = re.search(rf"""(^|[\s=:/"'])\${error.name}\b""", text) is not None
    if error.is_braced or (is_word and error.name.isupper() and not _PASSWORD_HASH.search(text)):
        return str(error), f"write in {env_file}: {error.name}=VALUE"
    return _UNNAMED, f"write $$ for each literal $; or set the variable in {env_file}"


def _closing_brace(text: str, start: int) -> int:
    depth = 1
    for brace in re.compile(r"[{}]").finditer(text, start):
        depth += 1 if brace[0] == "{" else -1
        if depth == 0:
            return brace.start()
    raise VariableError("`${` has no closing brace")


def _value_of(reference: str, variables: Mapping[str, str], level: int) -> str:
    found = _BRACED.fullmatch(reference)
    if level > MAX_LEVELS:
        message = f"has more than {MAX_LEVELS} levels of variables inside variables"
        raise VariableError(message, hint="set the inner value in a variable of its own")
    if found is None:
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


# -- Env files


def read_env_file(
    path: Path,
    outer: Mapping[str, str],
    problems: list[Problem],
    earlier: Mapping[str, str] = _NONE,
    use: VariableUse | None = None,
) -> dict[str, str]:
    """Return a file's variables; raises SpecError if it cannot be read.

    A value can refer to `outer`, or else to the lines above it, or else to `earlier`.
    """
    variables: dict[str, str] = {}
    known = {**earlier, **outer}
    use = use or VariableUse()
    length = 0
    for line, found in _statements(read_text(path)):
        if found is None:
            problems.append(Problem(str(path), line, "", "cannot be read", "write: NAME='value'"))
            continue
        name = found["name"].strip("'")
        if found["equals"]:
            value, reasons = _assigned_value(found, known)
            problems += [Problem(str(path), line, name, *reason) for reason in reasons]
            expanded = found["double"] or found["bare"] or ""
            use.add(expanded)
            use.add_urls(expanded, value, known, Place(str(path), line))
            if use.is_local(expanded) and name not in outer:
                use.local_names.add(name)
        elif name in known:
            value = known[name]
            use.names.add(name)
        else:
            continue
        variables[name] = value
        known[name] = outer.get(name, value)
        length += len(value)
        if length > _MAX_ENV_FILE_LENGTH:
            excess = f"more than {_MAX_ENV_FILE_LENGTH} characters with its variables expanded"
            raise document.LimitError(excess).in_file(str(path))
    return variables


def read_raw_env_file(path: Path, outer: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a file with `format: raw`, in which no character is special."""
    variables = {}
    for line in read_text(path).split("\n"):
        name, equals, value = line.lstrip().partition("=")
        if name and not name.startswith("#") and (equals or name in outer):
            variables[name] = value if equals else outer[name]
    return variables


def _statements(text: str) -> Iterator[tuple[int, re.Match[str] | None]]:
    """Yield each statement of an env file with its line; None stands for an invalid one."""
    position, line = 0, 1
    text += "\n"
    while position < len(text):
        end = text.index("\n", position) + 1
        if text[position:end].lstrip()[:1] not in ("", "#"):
            found = _STATEMENT.match(text, position)
            yield line, found
            end = found.end() if found else end
        line += text.count("\n", position, end)
        position = end


def _assigned_value(found: re.Match[str], known: Mapping[str, str]) -> tuple[str, list[Reason]]:
    if found["single"] is not None:
        return re.sub(r"\\(')|(\\.)", r"\1\2", found["single"]), []
    if found["double"] is not None:
        text = _ESCAPE.sub(_unescape, found["double"])
    else:
        text = found["bare"].partition(" #")[0].rstrip()
    try:
        return expand(text, known), []
    except VariableError as error:
        message = str(error) if error.is_braced else _UNNAMED
        hint = error.hint or f"for a literal $, use single quotes: {found['name']}='…'"
        return text, [(message, hint)]


def _unescape(escape: re.Match[str]) -> str:
    code = escape[1]
    if code.startswith("0"):
        return chr(int(code, 8)) if re.fullmatch("0[0-3][0-7]{2}", code) else f"\\{code[1:]}"
    return _ESCAPED[code]


# -- Files


def read_bytes(path: Path) -> bytes:
    """Return a file that belongs to a stack; raises SpecError."""
    try:
        return document.read_bytes(path, STACK_FILE)
    except document.LimitError as error:
        raise error.in_file(str(path)) from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "its name is invalid"
        problem = Problem(str(path), None, "", f"cannot be read: {reason}", "check the path")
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
