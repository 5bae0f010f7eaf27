"""Tests of nodeagent/laptop/deploy/releases/."""
