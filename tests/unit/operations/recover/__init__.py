"""Tests of nodeagent/operations/recover/."""
