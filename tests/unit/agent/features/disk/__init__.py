"""Tests of nodeagent/agent/features/disk/."""
