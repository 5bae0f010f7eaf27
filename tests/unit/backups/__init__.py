"""Backups: their files, which of them stay, and who inherits after a restoration."""
