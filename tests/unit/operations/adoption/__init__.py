"""Tests of nodeagent/operations/adoption/."""
