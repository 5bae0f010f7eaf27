"""Tests of nodeagent/commands/node/."""
