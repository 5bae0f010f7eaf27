"""Tests of nodeagent/diagnose/units/."""
