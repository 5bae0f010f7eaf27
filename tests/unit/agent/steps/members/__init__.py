"""Tests of nodeagent/agent/steps/members/."""
