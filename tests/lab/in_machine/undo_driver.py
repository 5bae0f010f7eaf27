"""Restores a machine's own files as they were before nodeagent came. Not part of the program.

That is a part of what `nodeagent reset` does. The program, Consul and the node's membership in
its cluster stay, so that the agent can make its changes again.
"""

from __future__ import annotations

import sys

from nodeagent.agent.converge import cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.core import paths
from nodeagent.machine.local_host import local_host
from nodeagent.spec import spec


def main() -> int:
    """Print what each step has undone; return 1 if one of them could not."""
    node = spec.NodeSpec(spec.load(paths.SPEC, spec.Spec))
    result = cycle.undo_steps(node, local_host(), STEPS, lambda _: None, cycle.apply_change)
    for step in result.results:
        print(f"{step.name}: {step.message}")
    return 0 if result.is_ready else 1


if __name__ == "__main__":
    sys.exit(main())
