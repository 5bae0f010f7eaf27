"""Tests of nodeagent/core/."""
