"""Tests of the stage that reads Compose files."""
