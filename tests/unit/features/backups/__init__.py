"""Tests of nodeagent/features/backups/."""
