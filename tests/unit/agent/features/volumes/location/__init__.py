"""Tests of nodeagent/agent/features/volumes/location/."""
