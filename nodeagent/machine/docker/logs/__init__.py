"""Reads the logs of containers on their node, for laptop/applications/logs.py."""
