"""Tests of nodeagent/steps/engine/."""
