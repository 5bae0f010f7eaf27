"""Tests of nodeagent/machine/docker/."""
