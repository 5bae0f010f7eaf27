"""Connects to a cluster's machines, verifies their identity, and reads their state."""
