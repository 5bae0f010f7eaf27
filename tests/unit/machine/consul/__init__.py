"""Tests of nodeagent/machine/consul/."""
