"""Tests of nodeagent/commands/change/."""
