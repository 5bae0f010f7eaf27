"""Checks of the surroundings: whether `diagnose` can see what it needs, and has a spec to go by.

They come first in the order of blame. What they find says how far the others can be trusted.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent import paths
from nodeagent.diagnose.facts.preconditions import RUN, SPEC
from nodeagent.diagnose.findings import Check, Facts, Finding, note


def _root(facts: Facts) -> Iterator[Finding]:
    """For information only: what an ordinary user may not see is reported as unknown anyway."""
    if not facts[RUN]["is_root"]:
        yield note(
            cause="without root much of this node cannot be seen",
            fix=("sudo nodeagent diagnose",),
        )


def _spec(facts: Facts) -> Iterator[Finding]:
    """An agent without a spec that it can read does nothing: this explains all its checks."""
    problem = facts[SPEC]["problem"]
    if not problem:
        return
    fix = f"nodeagent validate {paths.SPEC}"
    if problem.endswith("is not there"):
        fix = "nodeagent install --spec FILE --secrets FILE"
    yield Finding(
        cause=f"the spec is wrong: {problem}",
        evidence=(str(paths.SPEC),),
        fix=(fix,),
        explains=("ag.*",),
    )


CHECKS = (
    Check("run.root", "run", "diagnose is run by root, and sees all it needs", _root),
    Check("run.spec", "run", "the spec is there and valid", _spec),
)
