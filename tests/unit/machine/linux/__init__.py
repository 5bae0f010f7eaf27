"""Tests of nodeagent/machine/linux/."""
