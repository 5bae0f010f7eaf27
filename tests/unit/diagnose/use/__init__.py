"""Tests of nodeagent/diagnose/use/."""
