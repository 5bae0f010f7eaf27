"""Tests of nodeagent/features/updates/."""
