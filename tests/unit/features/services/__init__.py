"""Tests of nodeagent/features/services/."""
