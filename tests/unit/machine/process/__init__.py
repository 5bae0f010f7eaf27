"""Tests of nodeagent/machine/process/."""
