"""Tests of nodeagent/agent/operations/recover/."""
