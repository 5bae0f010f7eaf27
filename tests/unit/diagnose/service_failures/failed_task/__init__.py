"""Tests of nodeagent/diagnose/service_failures/failed_task/."""
