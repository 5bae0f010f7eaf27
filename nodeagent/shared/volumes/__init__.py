"""The rules for the services' data, which all commands and reports share.

- mounts.py says which mounts have data on a single node.
- pins.py has the constraint that keeps a service with its volume.
- locations.py knows which node has the live copy of each volume.
- problems.py finds what contradicts that record, and how to fix it.
- locks.py lets one command at a time change a volume or a stack.
"""
