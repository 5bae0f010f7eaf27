"""Recovers a cluster that has lost its quorum, from one surviving server."""
