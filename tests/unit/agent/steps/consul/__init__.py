"""Tests of nodeagent/agent/steps/consul/."""
