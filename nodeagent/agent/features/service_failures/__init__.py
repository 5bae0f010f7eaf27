"""Detects failing services, and collects the nodes' reports on them."""
