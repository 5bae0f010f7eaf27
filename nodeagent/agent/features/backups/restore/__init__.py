"""Restores a whole cluster from a backup, or one object into a running Swarm."""
