"""Tests of nodeagent/laptop/directory/."""
