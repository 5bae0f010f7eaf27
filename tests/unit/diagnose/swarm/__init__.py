"""Tests of nodeagent/diagnose/swarm/."""
