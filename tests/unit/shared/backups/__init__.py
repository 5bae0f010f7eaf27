"""Tests of nodeagent/shared/backups/."""
