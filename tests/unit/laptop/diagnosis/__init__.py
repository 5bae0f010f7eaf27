"""Tests of nodeagent/laptop/diagnosis/."""
