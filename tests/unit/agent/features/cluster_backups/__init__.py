"""Tests of nodeagent/agent/features/cluster_backups/."""
