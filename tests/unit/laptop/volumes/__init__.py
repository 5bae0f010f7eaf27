"""Tests of nodeagent/laptop/volumes/."""
