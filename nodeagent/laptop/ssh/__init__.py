"""Reaches a cluster's machines, checks who they are, and reads their state."""
