"""Tests of nodeagent/agent/steps/node/."""
