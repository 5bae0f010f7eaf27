"""Tests of nodeagent/agent/features/volumes/backup/."""
