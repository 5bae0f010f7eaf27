"""Tests of nodeagent/agent/features/volume_backups/."""
