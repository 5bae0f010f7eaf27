"""Tests of nodeagent/steps/consul/."""
