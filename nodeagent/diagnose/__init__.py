"""The second program: finds out why a node misbehaves, when somebody asks.

It collects facts, and runs checks on them, here or elsewhere. Each subject has a folder, in which
the sources of its facts stand beside its checks. The subjects share these files:

| file | contents |
|---|---|
| `run_checks.py` | the entry point: collects facts, and turns them into a verdict |
| `all_checks.py` | every source of facts and every check, causes before consequences |
| `collect.py` | runs the sources, each of which reads one part of this machine as plain JSON |
| `root_cause.py` | separates the root cause from its consequences |
| `safe_advice.py` | keeps fixes from taking a running Engine down |
| `concurrent_changes.py` | repeats a diagnosis during which the agent changed the node |
| `bundle.py` | facts in a file, to be checked on another machine |

The types of findings are in shared/findings.py, and shared/reports/ formats the verdict.
"""
