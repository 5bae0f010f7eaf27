"""Tests of nodeagent/laptop/deploy/apply/."""
