"""The cluster directory: its settings, its machines, its keys and its user-data."""
