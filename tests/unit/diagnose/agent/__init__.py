"""Tests of nodeagent/diagnose/agent/."""
