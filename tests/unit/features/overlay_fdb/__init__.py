"""Tests of nodeagent/features/overlay_fdb/."""
