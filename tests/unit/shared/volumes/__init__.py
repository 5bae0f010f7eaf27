"""Tests of nodeagent/shared/volumes/."""
