"""Tests of nodeagent/agent/reporting/."""
