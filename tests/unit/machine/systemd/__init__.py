"""Tests of nodeagent/machine/systemd/."""
