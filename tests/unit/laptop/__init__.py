"""Tests of what the owner does to a running cluster over SSH."""
