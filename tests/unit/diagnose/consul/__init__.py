"""Tests of nodeagent/diagnose/consul/."""
