"""Tests of nodeagent/diagnose/services/failed_task/."""
