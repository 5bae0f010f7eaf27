"""Snapshots of a node's configuration, and what has changed since it was last healthy.

docs/decisions/0023-compare-with-a-healthy-baseline.md has the reasons.
"""
