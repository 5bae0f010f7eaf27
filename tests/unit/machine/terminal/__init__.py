"""Tests of nodeagent/machine/terminal/."""
