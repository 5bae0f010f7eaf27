"""Tests of nodeagent/agent/steps/swarm/."""
