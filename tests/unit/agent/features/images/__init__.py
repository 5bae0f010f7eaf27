"""Tests of nodeagent/agent/features/images/."""
