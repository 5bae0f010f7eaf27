"""Builds and inspects the self-contained file of a release."""
