"""Tests of `nodeagent/machine/volumes`."""
