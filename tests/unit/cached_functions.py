"""Caches for functions that tests call again and again with the same few texts."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest


def cache_results(monkeypatch: pytest.MonkeyPatch, module: ModuleType, *names: str) -> None:
    """Have these functions of a module run once for the same arguments, in all tests that ask.

    A result must follow from the arguments' `repr`, which hides a `Secret`. Nobody may change it.
    """
    for name in names:
        monkeypatch.setattr(module, name, _cached(getattr(module, name)))


@functools.cache
def _cached(function: Callable[..., Any]) -> Callable[..., Any]:
    results: dict[str, Any] = {}

    def cached_function(*args: Any, **kwargs: Any) -> Any:
        key = repr((args, kwargs))  # dictionaries cannot be hashed
        if key not in results:
            results[key] = function(*args, **kwargs)
        return results[key]

    return cached_function
