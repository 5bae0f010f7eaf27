"""Refuses a verb that needs root, or a node, and says what to type instead."""

from __future__ import annotations

import os
import sys

from nodeagent.commands.verbs import VERBS
from nodeagent.core import paths
from nodeagent.core.errors import NotRootError, UsageError


def require_root(verb: str) -> None:
    """Raise NotRootError, with the command to use instead, unless this process is root.

    Raises UsageError on a system other than Linux, where sudo would not help.
    """
    require_linux(verb)
    if os.geteuid() == 0:
        return
    if _takes_cluster(verb) and _has_no_spec():
        raise NotRootError(_not_a_node_message(verb))
    raise NotRootError(f"{verb} needs root: sudo nodeagent {verb}")


def require_linux(verb: str) -> None:
    """Raise UsageError where a verb that is about to work on this machine cannot, as on macOS."""
    if sys.platform != "linux":
        raise UsageError(_not_a_node_message(verb))


def _not_a_node_message(verb: str) -> str:
    advice = f"run it on one, or see nodeagent {verb} --help"
    if _takes_cluster(verb):
        advice = f"name the cluster's directory, as in nodeagent {verb} CLUSTER"
    return f"this machine is not a node: {advice}"


def _takes_cluster(verb: str) -> bool:
    return verb in VERBS and VERBS[verb].takes_cluster


def _has_no_spec() -> bool:
    """Whether the spec is missing. One in a directory that only root can read may exist."""
    try:
        paths.SPEC.stat()
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False
