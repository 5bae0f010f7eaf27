"""Moves of volumes, the record of where they are, and restores that are undone."""
