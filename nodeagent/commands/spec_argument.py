"""Reads a spec that is named on the command line, more strictly than the agent reads its own.

The agent has to live with a spec that an earlier release accepted. A person who makes user-data or
an image, or validates a file, wants to hear of a placeholder or a mistyped check at once.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

from nodeagent.errors import Problem, SpecError
from nodeagent.machine.adapters import input_file
from nodeagent.spec import spec

log = logging.getLogger(__name__)
SpecKind = TypeVar("SpecKind", bound=spec.Cluster)

# RFC 2606 and RFC 6761: names that are reserved for documentation.
EXAMPLE_NAME = re.compile(r"(.*\.)?(example\.(com|org|net)|example|invalid)\.?")


def load(file: Path, kind: type[SpecKind], default_image: str = spec.NEW_CONSUL_IMAGE) -> SpecKind:
    """Read a `Spec` or `Cluster`, and warn of what has no effect.

    Raises SpecError, also for what can only be a placeholder. An unknown check is only a warning,
    and must never block a node: a check may have another name in the next release, while the spec
    stays as it is.
    """
    loaded_spec = spec.load(file, kind, default_image)
    file_name = input_file.display_name(file)
    problems = tuple(placeholders(loaded_spec, file_name))
    if problems:
        raise SpecError(problems)
    if loaded_spec.diagnose.mute:
        _warn_of_unknown_checks(loaded_spec.diagnose.mute, file_name)
    return loaded_spec


def _warn_of_unknown_checks(muted_checks: tuple[str, ...], file_name: str) -> None:
    from nodeagent.diagnose import run_checks

    for check in muted_checks:
        if not run_checks.find_checks(check):
            message = f"no check is called {check!r}"
            hint = run_checks.suggest_name(check)
            problem = Problem(file_name, None, "diagnose.mute", message, hint)
            log.warning("%s", problem)


@dataclass(frozen=True)
class NamedFile:
    """A file for new machines that a spec names, with the digest that it must have."""

    section: str  # of the spec
    key: str  # the key in that section whose value is `location`
    location: str | None  # a URL or a path
    sha256: str | None


def named_files(cluster: spec.Cluster) -> tuple[NamedFile, ...]:
    """Return the files of nodeagent, Consul and classic Swarm; values that are not set are None."""
    agent = cluster.agent
    consul = cluster.consul
    swarm = cluster.swarm
    return (
        NamedFile("agent", "url", agent.url, agent.sha256),
        NamedFile("consul", "archive", consul.archive, consul.sha256),
        NamedFile("swarm", "archive", swarm.archive, swarm.sha256),
    )


def placeholders(cluster: spec.Cluster, file_name: str) -> Iterator[Problem]:
    """Yield what was copied from an example and is yet to be filled in."""
    for server in cluster.join:
        if EXAMPLE_NAME.fullmatch(server):
            message = f"{server} is a placeholder"
            hint = "name your servers, or their addresses"
            yield Problem(file_name, None, "join", message, hint)
    for file in named_files(cluster):
        location = file.location or ""
        host_name = urlsplit(location).hostname or ""
        if EXAMPLE_NAME.fullmatch(host_name):
            path = f"{file.section}.{file.key}"
            message = f"{location} is a placeholder"
            yield Problem(file_name, None, path, message, "say where your file is")
        has_only_zeros = file.sha256 and not file.sha256.strip("0")
        if has_only_zeros:
            path = f"{file.section}.sha256"
            hint = "leave it out"
            if location:
                hint = f"sha256sum {Path(location).name}"
            yield Problem(file_name, None, path, "is a placeholder", hint)
