"""Tests of nodeagent/laptop/push/."""
