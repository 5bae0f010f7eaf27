"""Tests of nodeagent/agent/features/ports/."""
