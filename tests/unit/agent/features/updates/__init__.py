"""Tests of nodeagent/agent/features/updates/."""
