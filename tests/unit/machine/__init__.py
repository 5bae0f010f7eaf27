"""Tests of nodeagent/machine/."""
