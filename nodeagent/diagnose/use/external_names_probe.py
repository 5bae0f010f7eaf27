"""Resolves the host names of registries and package sources, on the machine and in containers."""

from __future__ import annotations

import contextlib
import re
import uuid

from nodeagent.agent.steps.dns import parse_nameservers
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline.choose_baseline import find_baseline
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.containers import (
    container_directory,
    container_title,
    read_containers,
    running_containers,
)
from nodeagent.diagnose.network.container_dns import resolve_in_container
from nodeagent.diagnose.use.probes_since_baseline import (
    PROBE_TIMEOUT_S,
    ProbeResults,
    run_due_probes,
)
from nodeagent.machine.docker.stored_containers import StoredContainer

ANY_NAME = "any name below "  # a random name is in no cache; "no such name" is an answer
NO_SUCH_NAME = ("Name or service not known", "No address associated with hostname")
DOCKER_HUB = "registry-1.docker.io"
SOURCE_LISTS = ("/etc/apt/sources.list", "/etc/apt/sources.list.d/*", "/etc/apt/mirrors/*")
IN_CONTAINER_PREFIX = "in "  # the prefix of DNS probes that run in a container's network
MAX_NETWORKS = 3  # in each of which one container looks up a name


def _needed_hosts(context: Context) -> set[str]:
    """Return the host names that this machine needs: of package sources and of registries."""
    hosts = {DOCKER_HUB}
    for pattern in (*SOURCE_LISTS, str(paths.DAEMON_JSON)):
        for path in context.probes.glob(pattern):
            text = re.sub(r"(?m)^\s*#.*", "", context.read_text(path))
            hosts.update(re.findall(r"://(?:[^/@\s]*@)?([\w.-]+\.[a-z][\w-]*)\b", text))
    for container in context.cached(read_containers):
        hosts.update(re.findall(r"^([\w.-]+\.[a-z][\w-]*)(?::\d+)?/", container["image"]))
    return hosts


def _probe_names(context: Context) -> ProbeResults:
    """Resolve the needed host names, random names below them, and one name as containers do."""
    hosts = _needed_hosts(context)
    names = sorted(hosts) + [f"{ANY_NAME}{host}" for host in sorted(hosts)[:3]]
    container_by_probe = _one_container_per_network(
        context, min(hosts - {DOCKER_HUB}, default=DOCKER_HUB)
    )
    names += container_by_probe

    def resolve(name: str) -> str | None:
        if name in container_by_probe:
            return _resolve_in_container(context, container_by_probe[name], name.split()[-1])
        for _ in range(2):
            resolver_error = context.probes.resolve(
                name.replace(ANY_NAME, f"x{uuid.uuid4().hex[:12]}.")
            )
            if not resolver_error or (name.startswith(ANY_NAME) and resolver_error in NO_SUCH_NAME):
                return ""
        return resolver_error

    def run_all(due: list[str]) -> dict[str, str]:
        limit_s = PROBE_TIMEOUT_S * context.probes.timeout_factor
        errors = map_concurrently(resolve, due, limit_s)
        late = [name for name in due if name not in errors]
        errors |= dict.fromkeys(late, f"no answer within {limit_s:g} s")
        return {name: error for name in due if (error := errors[name]) is not None}

    return run_due_probes(context, names, run_all)


def _one_container_per_network(context: Context, host: str) -> dict[str, StoredContainer]:
    """Return one container per network, by probe name; prefer those that passed in the baseline."""
    candidates = {
        f"{IN_CONTAINER_PREFIX}{container_title(each)}, {host}": each
        for each in running_containers(context)
    }
    by_networks: dict[str, str] = {}
    for name in sorted(
        candidates, key=lambda name: (name not in context.cached(find_baseline).passed_probes, name)
    ):
        networks = " ".join(candidates[name]["networks"])
        if networks not in ("", "host", "none"):
            by_networks.setdefault(networks, name)
    return {name: candidates[name] for name in list(by_networks.values())[:MAX_NETWORKS]}


def _resolve_in_container(context: Context, container: StoredContainer, host: str) -> str | None:
    """Resolve a name with a container's network and resolv.conf; return the error, or "".

    Returns None if nothing was found out, as when the container has exited meanwhile.
    """
    file = f"{container_directory(context, container['id'])}/resolv.conf"
    try:
        if resolve_in_container(
            context, container["id"], container["pid"], host, services="dns", attempts=3
        ):
            return ""
    except HostError:
        with contextlib.suppress(HostError):
            if context.read_text(f"/proc/{container['pid']}/cmdline"):
                servers = parse_nameservers(context.read_text(file))
                return f"no address from {', '.join(servers) or 'any server'}"
    return None


NAMES = FactSource("try.names", _probe_names, is_slow=True)
