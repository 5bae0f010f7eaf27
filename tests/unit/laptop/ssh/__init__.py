"""Tests of nodeagent/laptop/ssh/."""
