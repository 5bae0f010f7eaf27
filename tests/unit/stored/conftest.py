"""Provides the fixture `sample`."""

from tests.stored_samples import sample

__all__ = ["sample"]
