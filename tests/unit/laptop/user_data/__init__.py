"""Tests of nodeagent/laptop/user_data/."""
