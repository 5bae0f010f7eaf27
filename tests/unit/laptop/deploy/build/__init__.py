"""Tests of nodeagent/laptop/deploy/build/."""
