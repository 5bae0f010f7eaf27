"""Tests of nodeagent/laptop/deploy/plan/."""
