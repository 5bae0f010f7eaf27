"""Tests of nodeagent/agent/operations/restore/."""
