"""Tests of nodeagent/features/ports/."""
