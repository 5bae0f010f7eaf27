"""Variants of an expensive test: one runs on every commit, the others before a release."""

from __future__ import annotations

from typing import Any

import pytest


def full(*values: object, id: str | None = None) -> Any:
    """Return a variant for `parametrize` that is marked `full`."""
    return pytest.param(*values, id=id, marks=pytest.mark.full)
