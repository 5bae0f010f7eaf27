"""Runs `diagnose` and `changes` on all nodes, and combines their reports."""
