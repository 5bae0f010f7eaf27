"""Reads a Docker context on the user's computer, with `docker context inspect`."""

from __future__ import annotations

from nodeagent.core.errors import HostError
from nodeagent.machine.process import subprocesses


def context_host(name: str) -> str | None:
    """Return the context's host, as `ssh://…`; None without such a context, or without Docker."""
    template = "--format={{.Endpoints.docker.Host}}"
    try:
        return subprocesses.run("docker", "context", "inspect", template, "--", name).strip()
    except HostError:
        return None
