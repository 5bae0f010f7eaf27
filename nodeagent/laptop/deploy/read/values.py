"""Converts single values of a Compose file to the forms that `docker-compose config` prints.

Each function takes a node and returns its canonical form, or raises FormError. No message contains
the value, because it may be a secret.
"""

from __future__ import annotations

import os
import re
from decimal import Decimal
from fractions import Fraction

from nodeagent.laptop.deploy.read.nodes import DECIMAL, RESET, Node
from nodeagent.laptop.deploy.read.variables import DIRECTORY_VARIABLES

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on"), True),
    **dict.fromkeys(("false", "no", "n", "off"), False),
}
_MAX_INTEGER = 2**63 - 1
_NUMBER = r"([0-9]{1,30}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})"
_SIZE = re.compile(rf"\+?{_NUMBER}(e[0-9]{{1,2}})? ?(?:([kmgtp])(?:i?b)?|b)?")
_SECOND = 10**9
_NANOSECONDS = {
    **{"ns": 1, "us": 1000, "\u00b5s": 1000, "\u03bcs": 1000, "ms": 10**6, "s": _SECOND},
    **{"m": 60 * _SECOND, "h": 3600 * _SECOND, "d": 86400 * _SECOND, "w": 604800 * _SECOND},
}
_DURATION_PART = re.compile(rf"{_NUMBER}({'|'.join(_NANOSECONDS)})")
WINDOWS_PATH = re.compile(r"[A-Za-z]:[\\/]|\\\\")

# The parts of a command. Compose uses mattn/go-shellwords, and Docker's client google/shlex.
_QUOTED = r"""(?P<blank>[ \t\r\n]+) | '(?P<single>[^']*)' | "(?P<double>(?:\\.|[^"\\])*)" """
_COMPOSE_PART = re.compile(
    _QUOTED
    + r"""| (?P<end>[;&|<>]) | (?P<bare> \\. | `[^`]*` | \$\([^()]*\) | \w+ | [^'"\\`()] )""",
    re.VERBOSE | re.DOTALL,
)
_CLIENT_PART = re.compile(
    _QUOTED + r"""| (?P<comment>(?<![^ \t\r\n])\#[^\n]*) | (?P<bare> \\. | \w+ | [^'"\\] )""",
    re.VERBOSE | re.DOTALL,
)


class FormError(ValueError):
    """A value has the wrong form. `expected` completes "must be"."""

    def __init__(self, expected: str, example: str) -> None:
        super().__init__(expected)
        self.expected = expected
        self.example = example


def text(node: Node) -> Node:
    if node.value is None or isinstance(node.value, dict | list):
        raise FormError("a text", '"TEXT", in quotes')
    return node.with_value(node.text)


def setting(node: Node) -> Node:
    """Convert the value of a variable, a label or an option. Go prints `1.10` as `1.1`."""
    value = node.value
    if isinstance(value, bool | int):
        return node.with_value(str(value).lower())
    if isinstance(value, float):
        number = Decimal(repr(value)).normalize()
        if -4 <= number.adjusted() < 6:
            return node.with_value(f"{number:f}")
        return node.with_value(f"{value:.{len(number.as_tuple().digits) - 1}e}")
    return node.with_value("") if value is None else text(node)


def boolean(node: Node) -> Node:
    if node.text.lower() not in _BOOLEANS:
        raise FormError("true or false", "true")
    return node.with_value(_BOOLEANS[node.text.lower()])


def integer(node: Node) -> Node:
    value = node.value
    is_digits = isinstance(value, str) and re.fullmatch(r"[-+]?[0-9]{1,19}", value)
    if is_digits or (isinstance(value, float) and value.is_integer()):
        value = int(value)
    if type(value) is not int or abs(value) > _MAX_INTEGER:
        raise FormError("a whole number", "2")
    return node.with_value(value)


def count(node: Node) -> Node:
    node = integer(node)
    if node.value < 0:
        raise FormError("0 or more", "2")
    return node


def number(node: Node) -> Node:
    if type(node.value) in (int, float) or DECIMAL.fullmatch(node.text):
        return node.with_value(float(node.value))
    raise FormError("a number", "0.5")


def cpus(node: Node) -> Node:
    """Docker's client also accepts a fraction, and an empty text for no limit."""
    if node.value == "":
        return node._replace(value=None, tag=RESET)
    if re.fullmatch(r"[0-9]{1,9}/[1-9][0-9]{0,8}", node.text):
        return node.with_value(float(Fraction(node.text)))
    return number(node)


def size(node: Node) -> Node:
    """Convert a size to a text with its number of bytes."""
    written = str(node.value) if type(node.value) is int else node.text
    if written == "-1":  # no limit
        return node.with_value(written)
    if found := _SIZE.fullmatch(written.lower()):
        unit = 1024 ** " kmgtp".index(found[3] or " ")
        size_bytes = int(Fraction(found[1] + (found[2] or "")) * unit)
        if size_bytes <= _MAX_INTEGER:
            return node.with_value(str(size_bytes))
    raise FormError("a size", "512m")


def duration(node: Node) -> Node:
    """Convert a duration to the text that Go prints, such as `1m30s`."""
    sign = "-" if node.text.startswith("-") else ""
    written = node.text.removeprefix(sign or "+")
    parts = _DURATION_PART.findall(written)
    total = sum(int(Fraction(amount) * _NANOSECONDS[unit]) for amount, unit in parts)
    is_valid = written == "0" or (parts and not _DURATION_PART.sub("", written))
    if not is_valid or total > _MAX_INTEGER:
        raise FormError("a duration with its unit", "1m30s")
    return node.with_value(sign + _format_duration(total) if total else "0s")


def _format_duration(nanoseconds: int) -> str:
    for unit in ("ns", "\u00b5s", "ms"):
        if nanoseconds < 1000 * _NANOSECONDS[unit]:
            return f"{Decimal(nanoseconds) / _NANOSECONDS[unit]:f}{unit}"
    minutes, rest = divmod(nanoseconds, _NANOSECONDS["m"])
    seconds = f"{Decimal(rest) / _SECOND:f}s"
    if minutes >= 60:
        return f"{minutes // 60}h{minutes % 60}m{seconds}"
    return f"{minutes}m{seconds}" if minutes else seconds


def file_mode(node: Node) -> Node:
    """Convert permissions to an octal text. In quotes they are octal even without a zero."""
    if isinstance(node.value, str) and re.fullmatch("(0o)?[0-7]{1,11}", node.value):
        return node.with_value(f"0{int(node.value, 8):o}")
    try:
        return node.with_value(f"0{count(node).value:o}")
    except FormError:
        raise FormError("octal permissions", "0440") from None


def path(node: Node) -> Node:
    """Make a path absolute. `written` becomes the path with only its variables expanded."""
    written = text(node).value
    if written.startswith("/") or WINDOWS_PATH.match(written):
        return node._replace(value=written, written=written)
    return node._replace(value=os.path.abspath(local_path(node)), written=written)


def has_local_directory(node: Node) -> bool:
    """Whether a text contains the value of $HOME or $PWD, because it refers to that variable."""
    directories = filter(None, map(node.scope.variables.get, DIRECTORY_VARIABLES))
    return node.scope.use.is_local(node.written) and any(each in node.text for each in directories)


def local_path(node: Node) -> str:
    """Return the path that a text refers to, which is relative if the stack file's path is."""
    if node.text.startswith("~"):
        home = node.scope.variables.get("HOME") or os.path.expanduser("~")
        return f"{home}/{node.text[1:].lstrip('/')}"
    return str(node.scope.directory / node.text)


def build_context(node: Node) -> Node:
    is_remote = re.match(r"[\w+-]+://|service:|github\.com/|git@", text(node).value)
    return node if is_remote else path(node)


def split_command(node: Node) -> Node:
    """Split a command into words as Compose does, or as Docker's client does if Compose cannot."""
    for grammar in (_COMPOSE_PART, _CLIENT_PART):
        words, rest = _split_words(text(node).value, grammar)
        if not rest:
            return node.with_tree(words)
        if rest[0] in ";&|<>":
            message = f"`{node.key}` ends at its first unquoted ; & | < or >, as in Compose"
            hint = "put that word in quotes; or, for a shell, write [sh, -c, 'COMMAND']"
            return node.with_tree(words).with_note(message, hint)
    raise FormError("a command whose quotes are closed", '[echo, "it\'s"]')


def _split_words(command: str, grammar: re.Pattern[str]) -> tuple[list[str], str]:
    """Return the words of a command, and the text from where the grammar stops."""
    escapes = {"n": "\n", "t": "\t"} if grammar is _COMPOSE_PART else {}
    words: list[list[str]] = [[]]
    position = 0
    while (found := grammar.match(command, position)) and found.lastgroup != "end":
        position = found.end()
        if found.lastgroup in ("blank", "comment"):
            words.append([])
        elif found.lastgroup == "single":
            words[-1].append(found["single"])
        else:
            part = found["bare"] or found["double"]
            words[-1].append(re.sub(r"(?s)\\(.)", lambda it: escapes.get(it[1], it[1]), part))
    if command.startswith(">", position) and "".join(words[-1]).isdigit():
        words.pop()  # the 2 of `2>file`
    return ["".join(parts) for parts in words if parts], command[position:]
