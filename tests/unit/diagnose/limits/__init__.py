"""Tests of nodeagent/diagnose/limits/."""
