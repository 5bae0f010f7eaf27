"""Tests of nodeagent/laptop/deploy/. Those that need Docker's client are contract tests."""
