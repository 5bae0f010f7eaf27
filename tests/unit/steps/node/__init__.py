"""Tests of nodeagent/steps/node/."""
