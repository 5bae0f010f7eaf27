"""Tests of nodeagent/commands/look/."""
