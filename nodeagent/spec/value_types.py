"""The types of values that keys of the spec can have.

Each `ValueType` states what it allows in three forms: as text, for messages and docs/spec.md; as
JSON Schema, for editors; and as a rule, for what a schema cannot express. `ValueType.error_hint`
validates against that same schema, so that the published schema and the program agree.
tests/unit/spec/test_spec.py tests both with the same examples.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import short_hostname

# RFC 1123; HostNetwork.hostname() is lower case.
NODE_NAME_PATTERN = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_NUMBER = "^[1-9][0-9]{0,3}$"


# Values that stand for what the provider's metadata service says of each machine: see address.py.
METADATA_PRIVATE = "metadata:private"
METADATA_REGION = "metadata:region"
AUTO_PUBLIC = "auto:public"  # the machine's one address outside private networks: see address.py


@frozen_dataclass
class ValueType:
    """The values that a key allows.

    The functions that validate a value return None if it is valid. Otherwise they return a hint
    about what to write instead, which is "" if `expected` says enough.
    """

    expected: str  # completes "allowed: …"
    schema: Mapping[str, Any]  # JSON Schema
    # Validates values that the schema accepts. For objects and lists it validates every value, of
    # any type.
    rule: Callable[[Any], str | None] = lambda _: None
    hint: str = ""  # for a word that is not in the schema's enum
    mismatch_hint: Callable[[str], str] = lambda _: ""  # for a string that fails the pattern
    normalize: Callable[[Any], Any] = lambda value: value  # normalizes a valid value

    def error_hint(self, value: Any) -> str | None:
        """Validate any YAML value: return None if it is valid, else a hint (which may be "")."""
        if "enum" in self.schema:
            return self._enum_hint(value)
        schema_type = self.schema["type"]
        if schema_type == "object" or "array" in schema_type:
            return self.rule(value)
        if "integer" in schema_type:
            return self._integer_hint(value)
        return self._string_hint(value)

    def _enum_hint(self, value: Any) -> str | None:
        words = self.schema["enum"]
        for word in words:
            is_same_type = type(value) is type(word)  # to Python 1 equals true
            if is_same_type and value == word:
                return None
        return self.hint or did_you_mean(str(value), map(str, words))

    def _integer_hint(self, value: Any) -> str | None:
        if isinstance(value, str) and re.fullmatch(_NUMBER, value):
            value = int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            return ""
        is_in_range = self.schema["minimum"] <= value <= self.schema["maximum"]
        return None if is_in_range else ""

    def _string_hint(self, value: Any) -> str | None:
        if isinstance(value, (bool, int, float)):
            is_valid_as_string = self.error_hint(format_value(value)) is None
            return "put it in quotes" if is_valid_as_string else ""
        if not isinstance(value, str):
            return ""
        pattern = self.schema.get("pattern", ".+")
        if not re.fullmatch(pattern, value):
            return self.mismatch_hint(value)
        return self.rule(value)


def did_you_mean(text: str, words: Iterable[str]) -> str:
    """Return a "did you mean" hint with the closest of the words; "" if none is close."""
    import difflib  # only a mistake needs it

    close_words = difflib.get_close_matches(text, list(words), n=1)
    if not close_words:
        return ""
    return f"did you mean {close_words[0]}?"


def format_value(value: Any) -> str:
    """Return a value as the operator would recognise it, in one line of at most 60 characters."""
    if value is None:
        return "nothing"
    if isinstance(value, bool):
        return str(value).lower()
    text = repr(value) if str(value).isprintable() else ascii(value)
    if isinstance(value, list):
        text = f"a list: {text}"
    elif isinstance(value, dict):
        text = f"a mapping: {text}"
    if len(text) > 60:
        return text[:57] + "..."
    return text


def string_matching(pattern: str, expected: str) -> ValueType:
    """Return the type of strings that match a pattern as a whole."""
    return ValueType(expected, {"type": "string", "pattern": f"^(?:{pattern})$"})


def integer(low: int, high: int) -> ValueType:
    """Return the type of whole numbers from `low` to `high`, both included."""
    types = ["integer", "string"]  # templates put it in quotes
    schema = {"type": types, "pattern": _NUMBER, "minimum": low, "maximum": high}
    return ValueType(f"a whole number from {low} to {high}", schema, normalize=int)


def one_of(*words: str) -> ValueType:
    """Return the type of values that are one of these words."""
    return ValueType(" or ".join(words), {"enum": list(words)})


def list_of(entry: ValueType, expected: str) -> ValueType:
    """Return the type of lists of these entries; a single entry needs no brackets."""
    pattern = entry.schema["pattern"]
    schema = {"type": ["array", "string"], "items": entry.schema, "pattern": pattern}
    return ValueType(expected, schema, partial(_list_hint, entry), normalize=_as_list)


def _as_list(value: Any) -> Any:
    """Return a single entry as a list of one: people leave out the brackets."""
    return [value] if isinstance(value, str) else value


def _list_hint(entry: ValueType, value: Any) -> str | None:
    """Validate a list of entries, or a single one."""
    if isinstance(value, list):
        for item in value:
            if entry.error_hint(item) is not None:
                return _entry_hint(entry, item)
        return None
    if not isinstance(value, str):
        return ""
    if entry.error_hint(value) is None:
        return None
    words = re.split(r"[,\s]+", value.strip(", "))
    are_entries = all(entry.error_hint(word) is None for word in words)
    if len(words) > 1 and are_entries:
        entries = ", ".join(words)
        return f"write [{entries}]"
    return _entry_hint(entry, value)


def _entry_hint(entry: ValueType, value: Any) -> str:
    return entry.mismatch_hint(str(value)) or f"{format_value(value)} is not {entry.expected}"


def _digest_hint(text: str) -> str:
    """Return a hint for a string that is not a SHA-256 digest."""
    digits = text.partition(" ")[0]  # sha256sum prints the file's name after it
    wrong_character = re.search(r"[^0-9a-fA-F]", digits)
    if wrong_character:
        position = wrong_character.start() + 1
        return f"character {position} is {format_value(wrong_character[0])}"
    return f"these are {len(digits)}"


def _network_hint(text: str) -> str | None:
    """Validate an IPv4 network, which must have no host bits set."""
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        with contextlib.suppress(ValueError):
            return f"did you mean {ipaddress.IPv4Network(text, strict=False)}?"
        return "no such IPv4 network exists"
    return None


def _any_network_hint(text: str) -> str | None:
    """Validate an IPv4 or IPv6 network."""
    if ":" not in text:
        return _network_hint(text)
    try:
        ipaddress.IPv6Network(text)
    except ValueError:
        return "no such IPv6 network exists"
    return None


def _normalize_size(text: str) -> str:
    """Return a size such as `10 MiB` as `10m`, which is the only form that 0.2.0 reads."""
    return text.lower().replace(" ", "").rstrip("ib")


# General-purpose types. Those that belong to a single key are in keys.py.

NETWORK = ValueType(
    "a network such as 192.0.2.0/24, or an address",
    {"type": "string", "pattern": r"^(?:[0-9.]+(/[0-9]+)?)$"},
    rule=_network_hint,
)
ANY_NETWORK = ValueType(
    "a network such as 192.0.2.0/24 or 2001:db8::/32, or an address",
    {"type": "string", "pattern": r"^(?:[0-9A-Fa-f.:]+(/[0-9]+)?)$"},
    rule=_any_network_hint,
)
# The spec's reader validates each key with engine_options.py.
OPTIONS = ValueType(
    "a mapping of daemon.json's keys to values",
    {"type": "object"},
    lambda value: None if isinstance(value, dict) else "",
)
ROLE = ValueType(
    "server or worker",
    {"enum": ["server", "worker", "manager"]},
    normalize=lambda role: "server" if role == "manager" else role,
)
BOOLEAN = ValueType("true or false", {"enum": [True, False]}, hint="one of the two, without quotes")
# For a value that stands where a section of keys is expected: no value is valid.
SECTION = ValueType("a mapping of keys to values", {"enum": []})
SHA256 = ValueType(
    "64 hexadecimal digits, as sha256sum prints them",
    # A whole line of sha256sum is accepted, and so is the `sha256:` form that registries use.
    {"type": "string", "pattern": r"^(?:(sha256:)?[0-9a-fA-F]{64}( [ *].+)?)$"},
    mismatch_hint=_digest_hint,
    normalize=lambda text: text.split()[0].lower().removeprefix("sha256:"),
)
SIZE = ValueType(
    "a size such as 10m, 10MB or 2GiB: a whole number, then k, m or g",
    {"type": "string", "pattern": r"^(?:[1-9][0-9]* ?[kmgKMG](i?[bB])?)$"},
    normalize=_normalize_size,
)


NETWORKS = list_of(NETWORK, "a list of networks such as 192.0.2.0/24")
ANY_NETWORKS = list_of(ANY_NETWORK, "a list of networks such as 192.0.2.0/24 or 2001:db8::/32")
IMAGE = string_matching(r"[a-z0-9][A-Za-z0-9_./:@-]*", "an image reference, such as NAME:TAG")
LOCATION = string_matching(r"(https?://\S+|/\S+)", "an absolute path, or an http(s) URL")


# -- Entries of worker_labels

_SEPARATOR = ":on:"
_MAX_VALUE_LENGTH = 100  # of an entry, in all releases


def label_only_on(entry: str, node: str) -> str:
    """Return the entry that limits `NAME` or `NAME=VALUE` to one worker: `database=true:on:db1`.

    Earlier releases accept such an entry, as a value that no worker asks for. So `push` also writes
    the plain `database=true` for them. In `allows_label`, the limited entry overrides the plain
    one.
    """
    name, _, value = entry.partition("=")
    suffix = f"{_SEPARATOR}{short_hostname(node)}"
    return f"{name}={value[: _MAX_VALUE_LENGTH - len(suffix)]}{suffix}"


def allows_label(entries: Sequence[str], node: str, name: str, value: str) -> bool:
    """Whether a worker may have this label."""
    named_nodes = {each.rpartition(_SEPARATOR)[2] for each in entries if _SEPARATOR in each}
    for entry in (name, f"{name}={value}"):
        nodes = {
            short_hostname(each) for each in named_nodes if label_only_on(entry, each) in entries
        }
        if short_hostname(node) in nodes or (not nodes and entry in entries):
            return True
    return False


def allowed_labels(labels: Mapping[str, str] | None) -> tuple[str, ...]:
    """Return the entries of `worker_labels` that allow a worker these labels."""
    allowed = []
    for name, value in (labels or {}).items():
        allowed.append(name if value == METADATA_REGION else f"{name}={value}")
    return tuple(allowed)
