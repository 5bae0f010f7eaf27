"""Tests of nodeagent/diagnose/service_failures/connections/."""
