"""Untrusted JSON gives a ValueError, or a value that can be written again."""

from __future__ import annotations

import json

import pytest

from nodeagent.core import file_limits, json_text

GARBLED = {
    "nothing": "",
    "half of it": '{"a": [1',
    "a thousand brackets": "[" * 1000,
    "a hundred thousand brackets": "[" * 100_000,
    "deep, and whole": "[" * 900 + "]" * 900,
    "deep in objects": '{"a":' * 60 + "1" + "}" * 60,
    "a number of 4,300 digits": "9" * 4300,
    "a number of 20 digits": '{"ended": 12345678901234567890}',
    "a number beyond all floats": "1e999",
    "NaN": "NaN",
    "minus infinity": "-Infinity",
    "bytes that are no text": b"\xff\xfe\xfd",
}


@pytest.mark.parametrize("text", GARBLED.values(), ids=GARBLED)
def test_a_garbled_text_is_a_value_error(text: str | bytes) -> None:
    with pytest.raises(ValueError):
        json_text.parse(text)


def test_what_programs_write_is_read() -> None:
    deep = "[" * file_limits.MAX_LEVELS + "]" * file_limits.MAX_LEVELS
    for text in ('{"a": [1, -2.5e3, null, true, "é"]}', str(2**63 - 1), str(-(2**63)), deep):
        assert json.dumps(json_text.parse(text)) == json.dumps(json.loads(text))


def test_json_nested_one_level_too_deep_is_refused() -> None:
    levels = file_limits.MAX_LEVELS + 1
    with pytest.raises(ValueError, match="more than 50 levels"):
        json_text.parse("[" * levels + "]" * levels)


@pytest.mark.parametrize("levels", [10, 60, 990, 100_000])
def test_a_response_loses_only_what_is_too_deep(levels: int) -> None:
    deep = '[{"[\\"": ' * levels + "7" + "}]" * levels
    text = f'[{{"name": "web", "proxy": {deep}}}, {{"name": "]}}", "proxy": {{}}}}]'
    one, other = json_text.parse_response(text)
    assert one["name"] == "web"
    assert other == {"name": "]}", "proxy": {}}


def test_half_of_a_deep_response_is_a_value_error() -> None:
    with pytest.raises(ValueError):
        json_text.parse_response("[" * 100_000)
