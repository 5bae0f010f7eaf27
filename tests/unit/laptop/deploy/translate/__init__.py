"""Tests of the translation of a Compose project into the Engine's specs."""
