"""Tests of nodeagent/shared/."""
