"""What an Engine refuses, by the messages that name the option."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.spec import start_failures


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"bip": "10.9"}, 'bip is "10.9", which is not a network'),
        (
            {"default-address-pools": 7},
            "default-address-pools is 7, which is not a list of networks",
        ),
        ({"default-address-pools": [7]}, "default-address-pools is 7, which is not a network"),
        (
            {"default-address-pools": [{"base": "10.0.0.0/24", "size": 16}]},
            'default-address-pools is {"base": "10.0.0.0/24", "size": 16}, which is not a network',
        ),
        ({"default-address-pools": [{"base": "10.0.0.0/16", "size": 24}]}, ""),
    ],
)
def test_invalid_networks_are_named(options: dict[str, Any], expected: str) -> None:
    reason, _ = start_failures.problem_and_fix(
        options, "26.1.5", has_consul=False, is_classic=False
    )
    assert reason == expected
