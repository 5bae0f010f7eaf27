"""Checks that `diagnose` can see what it needs, and has a valid spec.

These checks come first. Their findings say how far the others can be trusted.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.common_facts import RUN, SPEC
from nodeagent.shared.findings import Check, Facts, Finding, failure, note


def _check_root(facts: Facts) -> Iterator[Finding]:
    """Note that the user is not root. What they may not see is reported as unknown anyway."""
    if not facts[RUN]["is_root"]:
        yield note(
            cause="without root much of this node cannot be seen",
            look=("sudo nodeagent diagnose",),
        )


def _check_spec(facts: Facts) -> Iterator[Finding]:
    """Find a spec that is missing or invalid. The agent then does nothing, which explains ag.*."""
    problem = facts[SPEC]["problem"]
    if not problem:
        return
    evidence = str(paths.SPEC)
    # An agent that has started with an invalid spec stays failed.
    fix: tuple[str, ...] = (f"sudoedit {paths.SPEC}", f"systemctl start {paths.AGENT_UNIT}")
    if facts[SPEC].get("is_missing"):
        evidence = "`nodeagent install` writes it, from your files for --spec and --secrets"
        fix = ()
    yield failure(
        cause=f"the spec is wrong: {problem}",
        evidence=(evidence,),
        fix=fix,
        explains=("ag.*",),
    )


CHECKS = (
    Check("run.root", "run", "diagnose is run by root, and sees all it needs", _check_root),
    Check("run.spec", "run", "the spec is there and valid", _check_spec),
)
