"""Tests of nodeagent/laptop/deploy/complete/."""
