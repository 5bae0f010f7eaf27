"""Tests of nodeagent/shared/reports/."""
