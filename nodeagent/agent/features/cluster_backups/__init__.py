"""Backups of a cluster: how they are created, replicated, expired and restored.

docs/decisions/0024-backups.md has the reasons, and `shared/records/backup_records.py` what is
recorded in Consul.
"""
