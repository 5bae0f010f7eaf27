"""Tests of nodeagent/machine that need no real machine."""
