"""Backups and restores of volumes that are killed, or whose storage or disk fails."""
