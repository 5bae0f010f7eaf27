"""Why a node misbehaves: facts are collected, then judged by checks, here or elsewhere.

| file | |
|---|---|
| `facts/` | sources, each of which reads one thing of this machine and returns plain JSON |
| `findings.py` | what facts, checks, findings and a verdict are |
| `judge.py` | runs the checks, and tells the cause from the rest |
| `steps.py` | what the agent's own steps say |
| `checks/` | the checks: facts in, findings out |
| `explain.py` | adds to a finding the change that explains it |
| `diagnose.py` | both together, and the verdict in words |
| `bundle.py` | facts in a file, for another machine to judge |
"""
