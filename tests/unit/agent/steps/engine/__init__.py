"""Tests of nodeagent/agent/steps/engine/."""
