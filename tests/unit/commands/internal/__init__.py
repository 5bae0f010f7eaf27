"""Tests of nodeagent/commands/internal/."""
