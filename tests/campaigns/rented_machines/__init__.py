"""Machines as providers rent them out: their networks, firewalls, Pythons and architectures."""
