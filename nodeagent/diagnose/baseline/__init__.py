"""Snapshots of a node's configuration, and what has changed since it was last healthy.

docs/decisions/0023-compare-with-when-it-was-well.md has the reasons.
"""
