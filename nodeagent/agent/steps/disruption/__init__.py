"""Asks shared/disruption/ on a node, before a step or a verb restarts or drains anything."""
