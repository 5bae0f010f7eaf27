"""Adapters for volume backups: restic, rsync, and the containers that write to a volume.

The agent's own process does not use them, so their calls may take hours.
"""
