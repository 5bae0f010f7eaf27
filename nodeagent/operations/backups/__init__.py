"""Backups of a cluster: taken, kept, restored, and single things out of them.

docs/decisions/0024-backups.md has the reasons; `machine/backup_records.py` what is in Consul.
"""
