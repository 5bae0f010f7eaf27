"""Tests of nodeagent/features/disk/."""
