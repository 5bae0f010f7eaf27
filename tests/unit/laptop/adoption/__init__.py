"""Tests of nodeagent/laptop/adoption/."""
