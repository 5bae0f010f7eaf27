"""Tests of nodeagent/shared/disruption/."""
