"""A cluster's directory: its settings, its keys and its user-data."""
