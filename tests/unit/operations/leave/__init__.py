"""Tests of nodeagent/operations/leave/."""
