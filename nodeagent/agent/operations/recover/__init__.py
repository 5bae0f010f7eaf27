"""`nodeagent recover` on a node."""
