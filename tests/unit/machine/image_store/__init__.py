"""Tests of nodeagent/machine/image_store/."""
