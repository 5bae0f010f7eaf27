"""Tests of nodeagent/diagnose/network/firewall/."""
