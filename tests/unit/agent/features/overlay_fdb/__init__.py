"""Tests of nodeagent/agent/features/overlay_fdb/."""
