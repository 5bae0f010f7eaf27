"""Tests of nodeagent/diagnose/engine/."""
