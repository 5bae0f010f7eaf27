"""Turns machines into nodes: with `install`, over SSH, from user-data, or from an image."""
