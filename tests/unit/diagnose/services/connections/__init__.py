"""Tests of nodeagent/diagnose/services/connections/."""
