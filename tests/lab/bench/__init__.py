"""Measurements: `make bench`, `make tried`, and those that campaigns record."""
