"""Tests of nodeagent/agent/features/backups/restore/."""
