"""`nodeagent adopt`: turns a running Swarm into a cluster, and can undo that."""
