"""Tests of nodeagent/machine/backup/."""
