"""Tests of nodeagent/commands/create/."""
