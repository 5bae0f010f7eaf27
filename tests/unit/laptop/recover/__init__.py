"""Tests of nodeagent/laptop/recover/."""
