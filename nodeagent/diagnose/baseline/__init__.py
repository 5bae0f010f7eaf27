"""Snapshots of a node's configuration, and what has changed since it was last healthy.

docs/decisions.md#baselines has the reasons.
"""
