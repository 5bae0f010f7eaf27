"""The kinds of values that keys of the spec can have.

Each `Kind` says three times what it allows: in words, for messages and docs/spec.md; as JSON
Schema, for editors; and by a rule where a schema cannot say it. `Kind.fault` goes by the same
schema, so that the published one and the program agree; tests/unit/spec/test_spec.py holds both to
the same examples.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from nodeagent.spec import daemon_json_schema

_NUMBER = "^[1-9][0-9]{0,3}$"


@dataclass(frozen=True)
class Kind:
    """What a value may be.

    Functions that judge a value return None if it is right, else a hint: what to write instead, or
    "" where `expected` says it all.
    """

    expected: str  # completes "allowed: …"
    schema: Mapping[str, Any]  # JSON Schema
    # Judges what the schema lets pass. For objects and lists it judges all, also other values.
    rule: Callable[[Any], str | None] = lambda _: None
    hint: str = ""  # for a word that is not in the schema's enum
    mismatch: Callable[[str], str] = lambda _: ""  # the hint for a text that the pattern refuses
    normal: Callable[[Any], Any] = lambda value: value  # brings a right value into its one form

    def fault(self, value: Any) -> str | None:
        """Judge any value that YAML can have: None if it is right, else a hint."""
        if "enum" in self.schema:
            return self._word_fault(value)
        schema_type = self.schema["type"]
        if schema_type == "object" or "array" in schema_type:
            return self.rule(value)
        if "integer" in schema_type:
            return self._integer_fault(value)
        return self._text_fault(value)

    def _word_fault(self, value: Any) -> str | None:
        words = self.schema["enum"]
        for word in words:
            is_same_type = type(value) is type(word)  # to Python 1 equals true
            if is_same_type and value == word:
                return None
        return self.hint or meant(str(value), map(str, words))

    def _integer_fault(self, value: Any) -> str | None:
        if isinstance(value, str) and re.fullmatch(_NUMBER, value):
            value = int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            return ""
        is_in_range = self.schema["minimum"] <= value <= self.schema["maximum"]
        return None if is_in_range else ""

    def _text_fault(self, value: Any) -> str | None:
        if isinstance(value, (bool, int, float)):
            is_right_as_text = self.fault(shown(value)) is None
            return "put it in quotes" if is_right_as_text else ""
        if not isinstance(value, str):
            return ""
        pattern = self.schema.get("pattern", ".+")
        if not re.fullmatch(pattern, value):
            return self.mismatch(value)
        return self.rule(value)


def text(pattern: str, expected: str) -> Kind:
    """Return the kind of texts that match a pattern as a whole."""
    return Kind(expected, {"type": "string", "pattern": f"^(?:{pattern})$"})


def integer(low: int, high: int) -> Kind:
    """Return the kind of whole numbers from `low` to `high`, both included."""
    types = ["integer", "string"]  # templates put it in quotes
    schema = {"type": types, "pattern": _NUMBER, "minimum": low, "maximum": high}
    return Kind(f"a whole number from {low} to {high}", schema, normal=int)


def one_of(*words: str) -> Kind:
    """Return the kind of values that are one of these words."""
    return Kind(" or ".join(words), {"enum": list(words)})


def _as_list(value: Any) -> Any:
    """Return a single entry as a list of one: people leave out the brackets."""
    return [value] if isinstance(value, str) else value


def _one_or_more(entry: Kind) -> Mapping[str, Any]:
    """Return the schema of a list of entries, or of a single one."""
    return {
        "type": ["array", "string"],
        "items": entry.schema,
        "pattern": entry.schema["pattern"],
    }


def _list_fault(entry: Kind, value: Any) -> str | None:
    """Judge a list of entries, or a single one."""
    if isinstance(value, list):
        for item in value:
            if entry.fault(item) is not None:
                return f"{shown(item)} is not {entry.expected}"
        return None
    if not isinstance(value, str):
        return ""
    if entry.fault(value) is None:
        return None
    words = re.split(r"[,\s]+", value.strip(", "))
    are_entries = all(entry.fault(word) is None for word in words)
    if len(words) > 1 and are_entries:
        entries = ", ".join(words)
        return f"write [{entries}]"
    return f"{shown(value)} is not {entry.expected}"


def _digest_mismatch(text: str) -> str:
    """Return what is wrong with something that is no SHA-256."""
    digits = text.partition(" ")[0]  # sha256sum prints the file's name behind it
    wrong_character = re.search(r"[^0-9a-fA-F]", digits)
    if wrong_character:
        position = wrong_character.start() + 1
        return f"character {position} is {shown(wrong_character[0])}"
    return f"these are {len(digits)}"


# Values that stand for what the provider's metadata service says of each machine: see metadata.py.
PRIVATE = "metadata:private"
REGION = "metadata:region"
PUBLIC = "auto:public"  # the machine's one address that is in no private network: see address.py


def _address_fault(text: str) -> str | None:
    """Judge an address, a network, an interface's name, `PUBLIC` or `PRIVATE`."""
    if text in (PUBLIC, PRIVATE):
        return None
    if not re.fullmatch(r"[0-9./]+", text):
        # Up to 15 characters: IFNAMSIZ of linux/if.h, less the zero byte.
        is_interface = re.fullmatch(r"[A-Za-z][A-Za-z0-9_.@-]{0,14}", text)
        return None if is_interface else ""
    try:
        network = ipaddress.IPv4Network(text, strict=False)
    except ValueError:
        return "no such IPv4 address or network exists"
    is_no_place = network.prefixlen == 0 or network.is_unspecified
    if is_no_place or network.is_loopback or network.is_multicast:
        return "other machines cannot reach that"
    return None


def _network_fault(text: str) -> str | None:
    """Judge a network, in which no bit of a host may be set."""
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        with contextlib.suppress(ValueError):
            return f"did you mean {ipaddress.IPv4Network(text, strict=False)}?"
        return "no such IPv4 network exists"
    return None


def _any_network_fault(text: str) -> str | None:
    """Judge a network of IPv4 or IPv6."""
    if ":" not in text:
        return _network_fault(text)
    try:
        ipaddress.IPv6Network(text)
    except ValueError:
        return "no such IPv6 network exists"
    return None


def _ports_fault(value: Any) -> str | None:
    """Judge a list of ports, or a single one."""
    for port in value if isinstance(value, list) else [value]:
        if isinstance(port, bool) or not re.fullmatch(_PORT, str(port)):
            return f"{shown(port)} is no port"
        numbers = [int(number) for number in re.findall("[0-9]+", str(port))]
        if numbers != sorted(set(numbers)) or numbers[-1] > 65535:
            return f"{shown(port)} is not within 1-65535, the lower one first"
    return None


# Keys of daemon.json that `engine.options` cannot have, each with the reason.
NO_OPTIONS = {
    "log-driver": "use engine.log",
    "log-opts": "use engine.log",
    "live-restore": "it follows from swarm.mode",
    "cluster-store": "it follows from swarm.mode",
    "cluster-advertise": "it follows from swarm.mode",
    "cluster-store-opts": "it follows from swarm.mode",
    "data-root": "the Engine would lose what it holds",
    "storage-driver": "the Engine would lose what it holds",
    "hosts": "docker.service sets it",
    "pidfile": "docker.service sets it",
    "exec-root": "docker.service sets it",
    "containerd": "docker.service sets it",
}


def _options_fault(value: Any) -> str | None:
    """Judge the Engine's options, by what is known of daemon.json."""
    if not isinstance(value, dict):
        return ""
    for key, option in value.items():
        if not isinstance(key, str):
            return f"{shown(key)} is not the name of an option"
        if key in NO_OPTIONS:
            return f"{key} cannot be given here: {NO_OPTIONS[key]}"
        if option is None:
            return f"{key} has no value"
    return daemon_json_schema.fault(value)


_NODE_LABEL = r"(?!nodeagent\.)[A-Za-z_][A-Za-z0-9_.-]{0,62}"
_NODE_LABEL_VALUE = r"[A-Za-z0-9_.:/+-]{1,100}"
MAX_LABELS = 32


def labels_fault(value: Any) -> str | None:
    """Judge a node's labels."""
    if not isinstance(value, dict):
        return ""
    if len(value) > MAX_LABELS:
        return f"these are {len(value)}"
    for name, text in value.items():
        if not isinstance(name, str) or not re.fullmatch(_NODE_LABEL, name):
            return f"{shown(name)} is no name for a label"
        if isinstance(text, (bool, int, float)):
            return f"put the value of {name} in quotes"
        if not isinstance(text, str) or not re.fullmatch(_NODE_LABEL_VALUE, text):
            return f"{shown(text)} is no value for {name}"
        if text.startswith("metadata:") and text != REGION:
            return f"did you mean {REGION}?"
    return None


# The kinds, as spec.py uses them

_IPV4 = r"((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])(\.(?!$)|$)){4}"
_LABEL = r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}"
_HOST = rf"(?![0-9.]+$)(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*\.?"
NAME = text(
    r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?", "up to 40 lower-case letters, digits and inner dashes"
)
DATACENTER = text(
    rf"{REGION}|[a-z0-9]([a-z0-9-]{{0,38}}[a-z0-9])?", f"{NAME.expected}; or {REGION}"
)
# RFC 1035, 2.3.4: a label has up to 63 characters, a name 253. The longest name of ours is
# <host name: 63>.server.<datacenter: 40>.<domain>.
DOMAIN = text(
    r"(?=.{1,141}$)[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*",
    "a DNS domain in lower case, such as consul: up to 141 characters, and 63 between two dots",
)
ADDRESS = Kind(
    f"an IPv4 address, a network such as 10.10.0.0/16, an interface name, {PUBLIC} or {PRIVATE}",
    {"type": "string", "minLength": 1},
    _address_fault,
)
AUTO_JOIN = "provider="  # what Consul's cloud auto-join strings begin with
ENTRY = text(rf"{AUTO_JOIN}.+|{_IPV4}|{_HOST}", "an IPv4 address, a DNS name or provider=…")
JOIN = Kind(
    "a list of addresses, DNS names, or Consul cloud auto-join strings (provider=…)",
    _one_or_more(ENTRY),
    partial(_list_fault, ENTRY),
    normal=_as_list,
)
NETWORK = Kind(
    "a network such as 192.0.2.0/24, or an address",
    {"type": "string", "pattern": r"^(?:[0-9.]+(/[0-9]+)?)$"},
    rule=_network_fault,
)
NETWORKS = Kind(
    "a list of networks such as 192.0.2.0/24",
    _one_or_more(NETWORK),
    partial(_list_fault, NETWORK),
    normal=_as_list,
)
ANY_NETWORK = Kind(
    "a network such as 192.0.2.0/24 or 2001:db8::/32, or an address",
    {"type": "string", "pattern": r"^(?:[0-9A-Fa-f.:]+(/[0-9]+)?)$"},
    rule=_any_network_fault,
)
ANY_NETWORKS = Kind(
    "a list of networks such as 192.0.2.0/24 or 2001:db8::/32",
    _one_or_more(ANY_NETWORK),
    partial(_list_fault, ANY_NETWORK),
    normal=_as_list,
)
_PORT = r"[1-9][0-9]{0,4}(-[1-9][0-9]{0,4})?(/tcp|/udp)?"
_PORT_SCHEMA = {"type": ["integer", "string"], "pattern": f"^(?:{_PORT})$", "minimum": 1}
PORTS = Kind(
    "a list of ports such as 443, 53/udp or 8000-8100/tcp",
    {**_PORT_SCHEMA, "type": ["array", "integer", "string"], "items": _PORT_SCHEMA},
    _ports_fault,
    normal=lambda value: [str(port) for port in (value if isinstance(value, list) else [value])],
)
CHECK = text(r"[a-z*][a-z0-9.*-]*", "the id of a check, or a pattern such as host.*")
MUTE = Kind(
    "a list of ids of checks, or patterns such as host.*",
    _one_or_more(CHECK),
    partial(_list_fault, CHECK),
    normal=_as_list,
)
OPTIONS = Kind("a mapping of daemon.json's keys to values", {"type": "object"}, _options_fault)
LABELS = Kind(
    f"a mapping of up to {MAX_LABELS} names to words, such as disk: ssd, or to {REGION}",
    {
        "type": "object",
        "maxProperties": MAX_LABELS,
        "propertyNames": {"pattern": f"^{_NODE_LABEL}$"},
        "additionalProperties": {"type": "string", "pattern": f"^{_NODE_LABEL_VALUE}$"},
    },
    labels_fault,
)
ALLOWED_LABEL = text(rf"{_NODE_LABEL}(={_NODE_LABEL_VALUE})?", "a label's name, or NAME=VALUE")
ALLOWED_LABELS = Kind(
    "a list such as [zone, disk=ssd]",
    _one_or_more(ALLOWED_LABEL),
    partial(_list_fault, ALLOWED_LABEL),
    normal=_as_list,
)
SHARE = text(r"[1-9][0-9]?%|never", "a share such as 20%; or never")
BOOLEAN = Kind("true or false", {"enum": [True, False]}, hint="one of the two, without quotes")
# For a value that stands where a section of keys is expected: none is right.
SECTION = Kind("a mapping of keys to values", {"enum": []})
# YAML 1.1 reads a bare `off` as false.
OFF = Kind(
    "off",
    {"enum": ["off", False]},
    hint="to have it on, leave the key out",
    normal=lambda _: "off",
)
DURATION = text(r"[1-9][0-9]{0,4}[mhd]", "a duration such as 30d, 12h or 5m")
GRACE = text(r"[1-9][0-9]{0,4}[smhd]|never", "a duration such as 24h, 15m or 90s; or never")
PERIOD = text(r"[1-9][0-9]{0,4}[mhd]|never", "a duration such as 1h, 15m or 1d; or never")
COMMAND = text(r"\s*\S[\s\S]*", "a command for the shell")
_DAY = "(Mon|Tue|Wed|Thu|Fri|Sat|Sun)"
_TIME = "([01][0-9]|2[0-3]):[0-5][0-9]"
WINDOW = text(
    rf"never|({_DAY}(-{_DAY})?(,{_DAY}(-{_DAY})?)* )?{_TIME}-{_TIME}",
    "hours of the day in UTC, such as 02:00-05:00, or Sat,Sun 02:00-05:00; or never",
)
UPDATED = text("security|engine|consul|nodeagent", "security, engine, consul or nodeagent")
UPDATES = Kind(
    f"a list of {UPDATED.expected}",
    _one_or_more(UPDATED),
    partial(_list_fault, UPDATED),
    normal=_as_list,
)
PROGRAM = text(r"/\S+", "an absolute path")
IMAGE = text(r"[a-z0-9][A-Za-z0-9_./:@-]*", "an image reference such as hashicorp/consul:1.21")
LOCATION = text(r"(https?://\S+|/\S+)", "an absolute path, or an http(s) URL")
SHA256 = Kind(
    "64 hexadecimal digits, as sha256sum prints them",
    # Its whole line is right, and so is a digest as registries write it.
    {"type": "string", "pattern": r"^(?:(sha256:)?[0-9a-fA-F]{64}( [ *].+)?)$"},
    mismatch=_digest_mismatch,
    normal=lambda text: text.split()[0].lower().removeprefix("sha256:"),
)
SIZE = text(r"[1-9][0-9]*[kmg]", "a size such as 10m")
REQUIREMENT = text(
    r"[A-Za-z0-9][A-Za-z0-9_.\[\]=<>!~, +-]*", "a pip requirement such as nodeagent==1.0"
)


def meant(text: str, words: Iterable[str]) -> str:
    """Return a hint with the word that is most like a text; "" if none is like it."""
    import difflib  # only a mistake needs it

    close_words = difflib.get_close_matches(text, list(words), n=1)
    if not close_words:
        return ""
    return f"did you mean {close_words[0]}?"


def shown(value: Any) -> str:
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
