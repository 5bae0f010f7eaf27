"""Decides which changes of daemon.json an Engine can reload, and which need a restart."""

from __future__ import annotations

from nodeagent.machine.docker.dockerd_command_line import major_minor
from nodeagent.spec.daemon_json_merge import (
    CLUSTER_STORE_OPTIONS,
    Options,
    flatten,
)

# The options that a running Engine reloads on SIGHUP and that GET /info shows afterwards (moby
# daemon/reload.go, 20.10 to 28.5).
RELOADABLE = frozenset(("labels", "debug", "registry-mirrors"))
# From the first version up to, but not including, the second, containers that are started after a
# SIGHUP have no DNS servers, and GET /info does not show it (moby daemon/reload.go, fixed in
# 29.3.0).
VERSIONS_LOSING_DNS_ON_RELOAD = ((29, 0), (29, 3))


def loses_dns_in_reload(build: str) -> bool:
    """Whether a SIGHUP leaves the containers that this Engine starts later without DNS servers."""
    first, fixed = VERSIONS_LOSING_DNS_ON_RELOAD
    return first <= major_minor(build) < fixed


def is_reloadable(old_file: Options, new_file: Options, *, has_store: bool) -> bool:
    """Whether a running Engine can go from one file to the other without a restart.

    `has_store`: it already stores its networks in Consul, and cannot switch to another store.
    """
    old = flatten(old_file)
    new = flatten(new_file)
    changed: set[str] = set()
    for key in old.keys() | new.keys():
        if old.get(key) != new.get(key):
            changed.add(key)
    reloadable = set(RELOADABLE)
    if not has_store and old.keys().isdisjoint(CLUSTER_STORE_OPTIONS):
        reloadable |= set(CLUSTER_STORE_OPTIONS)
    return changed <= reloadable & new.keys()  # SIGHUP does not reset a removed option
