"""Tests of nodeagent/diagnose/services/."""
