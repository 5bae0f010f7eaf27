"""Tests of nodeagent/diagnose/baseline/."""
