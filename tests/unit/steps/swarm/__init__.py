"""Tests of nodeagent/steps/swarm/."""
