"""Backups of the services' volumes with restic, and their restore.

The agent only passes on records (volumes.py) and starts the job (schedule.py), which does the work
in a transient unit. docs/decisions/0028-volumes.md has the reasons.
"""
