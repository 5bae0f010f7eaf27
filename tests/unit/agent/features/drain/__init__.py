"""Tests of nodeagent/agent/features/drain/."""
