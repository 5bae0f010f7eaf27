"""Tests of nodeagent/features/drain/."""
