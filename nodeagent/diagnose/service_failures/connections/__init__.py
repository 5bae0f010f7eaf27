"""Checks that running containers reach their peers, the Docker socket and their files."""
