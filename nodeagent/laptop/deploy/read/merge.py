"""Merges a later Compose file into an earlier one, and a service into the one that it extends.

Both are in their canonical forms. https://docs.docker.com/reference/compose-file/merge/
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from nodeagent.laptop.deploy.read.defaults import SECTIONS
from nodeagent.laptop.deploy.read.forms import REPLACED_KEYS
from nodeagent.laptop.deploy.read.nodes import Node

Keys = tuple[str, ...]

CONTENT_KEYS = ("file", "content", "environment")  # of a config or a secret, by their precedence
_UNIQUE_TEXTS = (
    *("aliases", "cap_add", "cap_drop", "dns", "dns_opt", "dns_search", "expose", "extra_hosts"),
    *("link_local_ips", "links", "profiles", "tags"),
)
#: In these lists, an item replaces an earlier one that has the same identity.
_IDENTITIES: dict[str, Callable[[Node], Hashable]] = {
    **dict.fromkeys(_UNIQUE_TEXTS, lambda item: item.value),
    "tmpfs": lambda item: item.value.partition("=")[0],
    "env_file": lambda item: (item.scope.directory, item.get("path")),
    "label_file": lambda item: (item.scope.directory, item.value),
    "devices": lambda item: item.get("target") or object(),
    "volumes": lambda item: item.get("target") or object(),
    "configs": lambda item: item.get("target") or f"/{item.get('source')}",
    "secrets": lambda item: item.get("target") or f"/run/secrets/{item.get('source')}",
    "ports": lambda item: (
        *(item.get("host_ip", "0.0.0.0"), item.get("published")),
        *(item.get("target") or object(), item.get("protocol", "tcp")),
    ),
}


def merge(base: Node, later: Node, keys: Keys = ()) -> Node:
    """Return the result of merging two values at `keys`. It keeps the tags of `later`."""
    if later.tag or later.problems or _is_replaced(base, later, keys):
        return later
    if base.problems and isinstance(later.value, dict | list):
        return base  # it would have been a part of the result
    if isinstance(base.value, list) and isinstance(later.value, list):
        if keys[0] == "networks" and keys[2:] == ("ipam", "config"):
            return _merge_pools(base, later)
        return later.with_value(base.value + _new_items(base, later))
    if not isinstance(base.value, dict) or not isinstance(later.value, dict | None):
        return later
    if later.value is None:
        return base
    entries = dict(base.value)
    if len(keys) == 2 and keys[0] in SECTIONS:
        entries = _inherited_entries(base, later, keys[0])
    for key, inner in later.value.items():
        entries[key] = merge(entries[key], inner, (*keys, key)) if key in entries else inner
    # A problem of a whole service or resource belongs where it is defined, not in an override.
    return later._replace(value=entries, place=base.place if keys else later.place)


def unique_items(node: Node) -> list[Node]:
    """Return the items of a list, without those that a later item replaces."""
    identity = _IDENTITIES.get(node.key) if node.is_known else None
    items: dict[Hashable, Node] = {}
    for number, item in enumerate(node.value):
        items[(identity(item),) if identity and not item.is_left_out else number] = item
    return list(items.values())


def without_tags(node: Node) -> Node:
    """Return a copy whose tags have no more effect. It is counted, so this raises LimitError."""
    node.scope.counter.add()
    value = node.value
    if isinstance(value, dict):
        value = {key: without_tags(inner) for key, inner in value.items() if _remains(inner)}
    elif isinstance(value, list):
        value = [without_tags(item) for item in value if _remains(item)]
    return node._replace(value=value, tag=node.tag if node.is_left_out else "")


def _remains(node: Node) -> bool:
    return not node.is_left_out or bool(node.problems)


def _is_replaced(base: Node, later: Node, keys: Keys) -> bool:
    if len(keys) < 3 or keys[0] != "services":
        return False
    if keys[2:] == ("logging",):
        drivers = {base.get("driver"), later.get("driver")}
        return len(drivers - {None}) == 2
    return keys[-1] in REPLACED_KEYS or keys[2:-1] == ("ulimits",)


def _new_items(base: Node, later: Node) -> list[Node]:
    """Return the items of a later list, except for those that would only be repeated."""
    if later.key in _IDENTITIES:
        return list(later.value)
    earlier = {_content(item) for item in base.value}
    return [item for item in later.value if item.is_left_out or _content(item) not in earlier]


def _content(node: Node) -> Hashable:
    if isinstance(node.value, dict):
        return frozenset((key, _content(inner)) for key, inner in node.value.items())
    return tuple(map(_content, node.value)) if isinstance(node.value, list) else (node.value,)


def _merge_pools(base: Node, later: Node) -> Node:
    """Only the later file's subnets remain, each with its earlier settings."""
    earlier = {pool.get("subnet"): pool for pool in base.value}
    pools = []
    for pool in later.value:
        subnet = pool.get("subnet")
        pools.append(merge(earlier[subnet], pool, ("pool",)) if subnet in earlier else pool)
    return later.with_value(pools)


def _inherited_entries(base: Node, later: Node, section: str) -> dict[str, Node]:
    """Return what a later definition of a network, volume, config or secret takes over.

    It takes nothing if the two contradict each other. Compose refuses that, and for Docker's client
    the later definition always replaces the earlier one.
    """
    rest = base.with_value({key: base.value[key] for key in base.value if key not in later.value})
    origins = [_origin(each, section) for each in (rest, later)]
    if all(origins) and origins[0] != origins[1]:
        return {}
    return dict(base.value)


def _origin(resource: Node, section: str) -> str:
    """Return how a network, volume, config or secret comes to exist; "" if it does not say."""
    if resource.get("external"):
        return "external"
    for key in CONTENT_KEYS:
        if resource.child(key):
            return key
    is_configured = any(resource.get(key) for key in ("driver", "driver_opts", "labels"))
    return "created" if is_configured and section in ("networks", "volumes") else ""
