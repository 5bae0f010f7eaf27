"""Tests of nodeagent/agent/features/."""
