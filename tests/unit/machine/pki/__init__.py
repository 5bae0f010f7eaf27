"""Tests of nodeagent/machine/pki/."""
