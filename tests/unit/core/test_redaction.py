"""Text is shortened between words."""

import pytest

from nodeagent.core.redaction import shorten


@pytest.mark.parametrize(
    ("text", "max_length", "expected"),
    [
        ("starting container failed", 25, "starting container failed"),
        ("starting container failed", 24, "starting container …"),
        ("starting container failed", 20, "starting container …"),
        ("starting container failed", 19, "starting …"),
        ("exec failed: no such file", 16, "exec failed …"),
        ('got {"log-driver":"local"}', 16, 'got {"log-drive…'),
    ],
)
def test_words_stay_whole_unless_they_are_most_of_it(
    text: str, max_length: int, expected: str
) -> None:
    assert shorten(text, max_length) == expected
