"""Tests of nodeagent/machine/swarm/."""
