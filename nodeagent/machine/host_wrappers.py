"""Wrappers around a `Host` that cache its queries or suppress some of its side effects."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.model import Entries, Entry, Unit
from nodeagent.machine.protocols import Host

_Method = Callable[..., object]  # of an adapter

# The units that steps query in nearly every round. One systemctl call describes them all.
_FREQUENT_UNITS = (
    paths.ENGINE_UNIT,
    paths.ENGINE_PORT_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.CONSUL_UNIT,
    paths.DNS_UNIT,
    paths.METADATA_BLOCK_UNIT,
    paths.SHUTDOWN_DRAIN_UNIT,
    "systemd-resolved.service",
)


def cached_host(host: Host) -> Host:
    """Return a host that makes each expensive query to the machine only once.

    Steps make the same queries in every round, and each costs a process, or 20 s if the Engine's
    Swarm has no leader. The results are valid until something is changed; then a new cached host is
    needed. Queries about the cluster are not cached: see `cached_consul`.
    """

    @functools.cache
    def frequent_units() -> Mapping[str, Unit]:
        return host.systemd.show_units(*_FREQUENT_UNITS)

    def unit(name: str) -> Unit:
        if name in _FREQUENT_UNITS:
            return frequent_units()[name]
        return host.systemd.unit(name)

    return replace(
        host,
        systemd=with_methods(host.systemd, unit=unit),
        engine=_with_cached_methods(host.engine, "info"),
        network=_with_cached_methods(host.network, "interfaces", "rules"),
        resolver=_with_cached_methods(host.resolver, "routing_domains"),
    )


def cached_consul(host: Host) -> Host:
    """Return a host that caches what it reads from Consul, and the Engine's lists.

    Other nodes change that data too, so the cache is valid for one round at most. A key prefix
    within one that was read before is served from the cache. Steps compare the list of nodes with
    Consul's data, so the two are dropped together.
    """
    entries_by_prefix: dict[str, Entries] = {}

    def get(*prefixes: str) -> Entries:
        new_prefixes = []
        for prefix in prefixes:
            if not any(map(prefix.startswith, entries_by_prefix)):
                new_prefixes.append(prefix)
        if new_prefixes:
            entries = host.consul.get(*new_prefixes)
            for prefix in new_prefixes:
                entries_by_prefix[prefix] = _entries_with_prefix(entries, prefix)
        found: dict[str, Entry] = {}
        for prefix in prefixes:
            covering = next(filter(prefix.startswith, entries_by_prefix))
            found |= _entries_with_prefix(entries_by_prefix[covering], prefix)
        return found

    queries = ("members", "voters", "passing_nodes", "registrations", "tokens", "policies")
    consul = _with_cached_methods(host.consul, *queries)
    consul = with_methods(consul, get=get)
    engine = _with_cached_methods(
        host.engine, "swarm_nodes", "swarm_services", "swarm_service_tasks", "volumes"
    )
    return replace(host, consul=consul, engine=engine)


def _entries_with_prefix(entries: Entries, prefix: str) -> dict[str, Entry]:
    return {key: entry for key, entry in entries.items() if key.startswith(prefix)}


def with_markers_in_memory(host: Host) -> Host:
    """Return a host that writes and removes files only in memory, for markers below `paths.RUN`.

    Steps record in markers what they have observed, and read them in the next round. On a node that
    must stay as it is, this lets them do so without leaving a trace.
    """
    markers: dict[Path, str | None] = {}  # None: removed
    files = host.files

    def read(path: Path) -> str | None:
        return markers[path] if path in markers else files.read(path)

    def exists(path: Path) -> bool:
        return markers[path] is not None if path in markers else files.exists(path)

    def write(path: Path, text: str, _mode: int | None) -> None:
        markers[path] = text

    def remove(path: Path) -> None:
        markers[path] = None

    files_in_memory = with_methods(files, read=read, exists=exists, write=write, remove=remove)
    return replace(host, files=files_in_memory)


def without_sd_notify(host: Host) -> Host:
    """Return a host that sends no sd_notify(3) messages.

    Only the agent's loop may feed its watchdog: another thread would keep a hung loop alive.
    """

    def notify(**_state: str) -> None:
        pass

    return replace(host, systemd=with_methods(host.systemd, notify=notify))


def _with_cached_methods(adapter: object, *names: str) -> Any:
    """Return the adapter with the named methods called only once for the same arguments."""
    methods = {name: functools.cache(getattr(adapter, name)) for name in names}
    return with_methods(adapter, **methods)


def with_methods(adapter: object, **methods: _Method) -> Any:
    """Return the adapter with some of its methods replaced."""
    return _AdapterProxy(adapter, methods)


class _AdapterProxy:
    """Overrides the given methods, and delegates all other attributes to an adapter."""

    def __init__(self, adapter: object, methods: Mapping[str, _Method]) -> None:
        self._adapter = adapter
        vars(self).update(methods)

    def __getattr__(self, name: str) -> object:
        return getattr(self._adapter, name)
