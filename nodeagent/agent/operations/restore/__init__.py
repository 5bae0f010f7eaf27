"""`nodeagent restore` on a server: lists the storage, and restores into the running cluster."""
