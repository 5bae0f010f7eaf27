"""Tests of nodeagent/laptop/bootstrap/."""
