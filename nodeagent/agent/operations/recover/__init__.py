"""`nodeagent recover` on a node.

- recover.py is the command that an operator runs on a surviving server.
- recovery_tasks.py does what `nodeagent recover CLUSTER` requests from your computer.
- observation.py and recovery_changes.py read and change the node for both.
"""
