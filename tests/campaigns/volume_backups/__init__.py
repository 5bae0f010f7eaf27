"""Backups of volumes: real databases under load, and the time that a backup takes."""
