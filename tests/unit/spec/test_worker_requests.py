"""A request for a token is read back as written, and any other text is ignored."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.core.errors import Secret
from nodeagent.spec.worker_requests import ADMITTED, TokenRequest, request_id

Data = dict[str, Any]
REQUEST = TokenRequest("0123456789abcdef", "aaaa", "c2VhbGVk")


@pytest.mark.parametrize("answer", ["", ADMITTED, "a machine named Zürich has a token"])
def test_a_request_is_read_back(answer: str) -> None:
    request = replace(REQUEST, answer=answer)
    assert TokenRequest.parse(request.dump()) == request


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: data.pop("sealed"), id="nothing-sealed"),
        pytest.param(lambda data: data.update(id=7), id="a-number"),
        pytest.param(lambda data: data.update(id="a b"), id="two-words-for-an-id"),
        pytest.param(lambda data: data.update(id=""), id="no-id"),
        pytest.param(lambda data: data.update(sealed="x" * 32_768), id="longer-than-an-answer"),
        pytest.param(lambda data: data.update(generation="a b"), id="two-words-for-a-generation"),
        pytest.param(lambda data: data.update(generation="a\u00a0b"), id="a-space-of-another-kind"),
        pytest.param(lambda data: data.update(answer="a\nb"), id="an-answer-of-two-lines"),
        pytest.param(lambda data: data.update(answer="\033[2J"), id="an-answer-to-the-terminal"),
        pytest.param(lambda data: data.update(sealed=["x"]), id="a-list"),
    ],
)
def test_a_text_that_is_no_request_is_ignored(damage: Callable[[Data], object]) -> None:
    data = json.loads(REQUEST.dump())
    damage(data)
    assert TokenRequest.parse(json.dumps(data)) is None


@pytest.mark.parametrize("text", [None, "", "junk", "null", "[]", "7", '"x"', "{}", "\0"])
def test_junk_is_no_request(text: str | None) -> None:
    assert TokenRequest.parse(text) is None


def test_brackets_without_end_are_no_request_and_no_end_of_the_program() -> None:
    """Anybody with a token of the user-data can write that where every server reads."""
    assert TokenRequest.parse("[" * 100_000) is None


def test_an_id_names_a_token_and_does_not_reveal_it() -> None:
    one, other = request_id(Secret("one")), request_id(Secret("other"))
    assert one == request_id(Secret("one")) != other
    assert re.fullmatch("[0-9a-f]{16}", one)
