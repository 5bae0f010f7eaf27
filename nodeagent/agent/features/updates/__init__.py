"""Rolling updates of packages and of nodeagent: one node at a time, in a maintenance window."""
