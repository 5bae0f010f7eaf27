"""Nodes join and leave, are replaced, and change their addresses."""
