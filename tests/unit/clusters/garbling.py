"""What root on a worker can write where other nodes read it, and values that nobody expects there.

Nothing here lists the locations: they follow from the access policies that a cluster has made, and
from the keys for which its nodes look.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from nodeagent.agent.steps import acls
from nodeagent.machine.host_wrappers import cached_consul
from nodeagent.machine.model import Entries, Entry
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from tests.unit.fakes import World, is_allowed
from tests.unit.simulation.consul_access import Rules

LONGEST_VALUE = 512 * 1024  # that Consul takes

#: In place of a whole record.
TEXTS: Mapping[str, str] = {
    "nothing": "",
    "a-space": " ",
    "a-word": "rubbish",
    "words": "asked removed drained left a b c",
    "a-long-word": f"asked {'x' * 500_000}",
    "another-long-word": f"left {'x' * 500_000}",
    "many-words": "asked " + "x " * 250_000,
    "control-characters": "asked \x1b[2J\x07\r\n\x00",
    "no-utf-8": "asked \udcff",
    "half-an-object": '{"id": ',
    "a-number": "7",
    "a-negative-number": "-1",
    "null": "null",
    "a-list": "[]",
    "an-empty-object": "{}",
    "a-text": '"text"',
    "a-thousand-levels": "[" * 1000 + "]" * 1000,
    "levels-without-end": "[" * 100_000,
    "nan": "NaN",
    "nan-as-a-word": "nan",
    "too-large-a-number": "1e999",
    "5000-digits": "9" * 5000,
    "half-a-megabyte": "x" * 500_000,
    "a-long-text": json.dumps("x" * 500_000),
}

#: In place of one field of a record, as JSON.
FIELDS: Mapping[str, str] = {
    "null": "null",
    "true": "true",
    "negative": "-1",
    "a-fraction": "0.5",
    "64-bits": "9223372036854775807",
    "a-huge-fraction": "1e308",
    "nan": "NaN",
    "nan-as-a-text": '"nan"',
    "too-large-as-a-text": '"1e999"',
    "digits-as-a-text": json.dumps("9" * 5000),
    "a-list": "[]",
    "lists": "[[[]], {}, null]",
    "an-object": '{"a": {"b": null}}',
    "a-long-text": json.dumps("x" * 400_000),
    "control-characters": '"\\u001b[2J\\u0000\\n"',
    "half-a-character": '"\\ud800"',
    "an-empty-text": '""',
}

#: As a name, an address, a version: what a program says of itself in gossip or in the catalogue.
WORDS: Mapping[str, str] = {
    "nothing": "",
    "a-space": " ",
    "control-characters": "\x1b[2J\n\x00",
    "words": "a b c",
    "half-a-megabyte": "x" * 500_000,
    "5000-digits": f"{'9' * 5000}.1",
    "levels": "[" * 1000,
    "a-path": "../..",
    "other-digits": "٣.٣",
    "no-address": "10.10.0.999/8",
    "no-ascii": "wörker",
}


def rules_of_worker(world: World, worker: str) -> list[Rules]:
    """Return what each token allows that root on this worker can read there."""
    rules: list[Rules] = []
    for token in world.tokens.values():
        is_for_enrolment = token.description.endswith(" enrolment")
        if is_for_enrolment or worker in (
            acls.node_token_holder(token),
            acls.engine_token_holder(token),
        ):
            policies = [world.policies[name] for name in token.policies]
            rules.append(tuple(rule for policy in policies for rule in policy.rules))
    assert len(rules) >= 2, "the worker's own token, and that of its user-data"
    return rules


def may_write(rules_by_token: Iterable[Rules], resource: str) -> bool:
    """Whether one of these tokens is enough to write a resource, such as `key:NAME`."""
    return any(is_allowed(rules, resource, "write") for rules in rules_by_token)


def writable_keys(world: World, worker: str, asked: Iterable[str]) -> list[str]:
    """Return where root on this worker can write: keys with a meaning, and some without.

    `asked` has keys for which nodes have looked.
    """
    prefix = world.machines[worker].spec.key_prefix
    rules_by_token = rules_of_worker(world, worker)
    known = {*asked, *world.kv, *_keys_with_a_name(prefix, worker), *_odd_keys(rules_by_token)}
    return sorted(key for key in known if may_write(rules_by_token, f"key:{key}"))


def _keys_with_a_name(prefix: str, node: str) -> Iterator[str]:
    """Yield all keys that `Keys` knows, those of this node where each node has one."""
    keys = KvKeys(prefix)
    for name, member in inspect.getmembers(KvKeys):
        if name.startswith("_") or name in ("prefix", "readable"):
            continue
        yield getattr(keys, name) if isinstance(member, property) else member(keys, node)


def _odd_keys(rules_by_token: Iterable[Rules]) -> Iterator[str]:
    for rules in rules_by_token:
        for kind, prefix, level in rules:
            if kind == "key_prefix" and level == "write":
                for name in ("", "a", "a/b/c", "\x1b[2J", "é", "x" * 300, "10.10.0.99:2376"):
                    yield f"{prefix}{name}"


class _NotingEntries(dict[str, Entry]):
    """Entries of Consul's KV that note for which keys somebody looks."""

    def __init__(self, entries: Entries, asked: set[str]) -> None:
        super().__init__(entries)
        self._asked = asked

    def __getitem__(self, key: str) -> Entry:
        self._asked.add(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self._asked.add(str(key))
        return super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._asked.add(key)
        return super().get(key, default)


def recording_cache(asked: set[str]) -> Callable[[Host], Host]:
    """Return a `cached_consul` whose entries note for which keys the steps look."""

    def cached(host: Host) -> Host:
        seen = cached_consul(host)
        get = seen.consul.get
        seen.consul.get = lambda *prefixes: _NotingEntries(get(*prefixes), asked)
        return seen

    return cached


def write(world: World, key: str, text: str) -> None:
    """Write a key as any client of Consul can; a session that holds it goes on doing so."""
    old = world.kv.get(key)
    session = old.session if old else ""
    raw = text.encode("utf-8", "surrogateescape")[:LONGEST_VALUE]
    world.kv[key] = Entry(raw.decode("utf-8", "replace"), next(world.index), session)


def with_wrong_field(text: str, number: int, wrong: str) -> str:
    """Return a JSON object's text with one of its fields replaced by other JSON."""
    try:
        fields = json.loads(text)
    except ValueError:
        return wrong
    wrong_name = list(fields)[number % len(fields)]
    members = []
    for name, value in fields.items():
        members.append(f"{json.dumps(name)}: {wrong if name == wrong_name else json.dumps(value)}")
    return "{" + ", ".join(members) + "}"


def with_wrong_value(text: str, wrong: Any) -> Iterator[str]:
    """Yield JSON with another value at one position at a time, for all positions at any depth."""
    data = json.loads(text)
    for key_path in _key_paths(data):
        garbled = json.loads(text)
        holder = garbled
        for key in key_path[:-1]:
            holder = holder[key]
        holder[key_path[-1]] = wrong
        yield json.dumps(garbled)


def _key_paths(value: Any, outer: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    entries: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, dict):
        entries = value.items()
    elif isinstance(value, list):
        entries = enumerate(value)
    for key, inner in entries:
        yield (*outer, key)
        yield from _key_paths(inner, (*outer, key))
