"""Tests of nodeagent/diagnose/host/."""
