"""Tests of nodeagent/agent/boot/."""
