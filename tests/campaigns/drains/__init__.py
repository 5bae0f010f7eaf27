"""Nodes are drained and shut down, and no request or data is lost."""
