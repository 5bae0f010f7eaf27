"""Tests of nodeagent/diagnose/network/."""
