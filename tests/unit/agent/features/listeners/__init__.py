"""Tests of nodeagent/agent/features/listeners/."""
