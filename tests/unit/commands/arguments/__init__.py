"""Tests of nodeagent/commands/arguments/."""
