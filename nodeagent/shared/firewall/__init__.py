"""What a machine's own firewall drops, and the commands that admit it.

`diagnose` uses this on a node. `bootstrap` sends it to a machine that has no nodeagent yet, so it
may import nothing but the standard library and modules that do likewise.
"""
