"""Tests of nodeagent/features/."""
