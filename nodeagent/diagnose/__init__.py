"""The second program: finds out why a node misbehaves, when somebody asks.

It collects facts, and runs checks on them, here or elsewhere. The sources of a subject's facts
stand beside its checks, mostly in one file. A source reads this machine and returns plain JSON; if
it raises HostError, it is unknown. Its keys are part of the format of bundles, which other releases
read: add some, and rename none. A check sees only facts, which may be those of another machine, and
is unknown if a fact that it needs is. The subjects share these files:

| file | contents |
|---|---|
| `diagnose.py` | the entry point: collects facts, and turns them into a verdict |
| `checks.py` | every source of facts and every check, causes before consequences |
| `collect.py` | runs the sources, each of which reads one part of this machine as plain JSON |
| `judge.py` | runs the checks, and tells the cause from its consequences |
| `advice.py` | keeps fixes from taking a running Engine down |
| `bundle.py` | facts in a file, to be checked on another machine |

The types of findings are in shared/findings.py, and shared/reports/ formats the verdict.
"""
