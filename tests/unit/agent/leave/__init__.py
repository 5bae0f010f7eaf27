"""Tests of nodeagent/agent/leave/."""
