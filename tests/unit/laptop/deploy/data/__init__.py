"""Tests of nodeagent/laptop/deploy/data/."""
