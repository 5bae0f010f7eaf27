"""Tests of nodeagent/agent/features/services/."""
