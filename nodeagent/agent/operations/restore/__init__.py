"""`nodeagent restore` on a server of a running cluster."""
