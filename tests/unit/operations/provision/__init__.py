"""Tests of nodeagent/operations/provision/."""
