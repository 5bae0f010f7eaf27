"""Tests of nodeagent/agent/steps/secrets/."""
