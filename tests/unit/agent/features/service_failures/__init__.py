"""Tests of nodeagent/agent/features/service_failures/."""
