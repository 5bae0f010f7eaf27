"""`nodeagent diagnose`: finds out, on request, why a node is not working.

It collects facts, and then runs checks on them, on the node or on another machine. Each subject
keeps its sources of facts beside its checks, usually in one file.

A source reads this machine and returns plain JSON. If it raises HostError, its fact is unknown. The
JSON keys are part of the bundle format, which other releases read, so keys may be added but never
renamed. A check sees only facts, which may come from another machine. Its result is unknown if a
fact that it needs is unknown.

All subjects share these files:

| file | contents |
|---|---|
| `diagnose.py` | the entry point: collects facts, and turns them into a verdict |
| `checks.py` | every source of facts and every check, causes before consequences |
| `collect.py` | reads the sources concurrently, and defines the facts that most checks need |
| `steps.py` | turns the results of the agent's steps into facts and findings |
| `judge.py` | runs the checks, and separates the root cause from its consequences |
| `advice.py` | keeps fixes from taking a running Engine down |
| `bundle.py` | writes the facts to a file, so that they can be checked on another machine |

The types of findings are in shared/findings.py, and shared/reports/ formats the verdict.
"""
