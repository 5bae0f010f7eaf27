"""Restores and moves: brings a volume to a node, and holds its services meanwhile."""
