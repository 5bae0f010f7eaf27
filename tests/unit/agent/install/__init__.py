"""Tests of nodeagent/agent/install/."""
