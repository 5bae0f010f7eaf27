"""Tests of nodeagent/laptop/machine_lists/."""
