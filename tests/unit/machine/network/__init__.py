"""Tests of nodeagent/machine/network/."""
