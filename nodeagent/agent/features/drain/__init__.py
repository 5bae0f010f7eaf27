"""Moves tasks without downtime, off nodes that are drained and onto nodes that have joined."""
