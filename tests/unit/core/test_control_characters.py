"""What may reach a terminal: text of every language and our own colours, and nothing else."""

from __future__ import annotations

import io
import os
import random
import subprocess
import sys
import unicodedata

import pytest

from nodeagent.core.control_characters import sanitize, shell_command, trusted
from nodeagent.machine import standard_streams


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("a\tb\nc\n", id="tabs-and-lines"),
        pytest.param("Zürich Łódź Αθήνα שלום سلام नमस्ते 東京 한국", id="languages"),
        pytest.param("می‌خواهم 👩‍💻 e\u0301 a\u00a0b", id="joiners-and-accents"),
        pytest.param('{"a": "\\u001b[2J"}', id="json"),
    ],
)
def test_text_stays_as_it_is(text: str) -> None:
    assert sanitize(text) == text


@pytest.mark.parametrize(
    ("text", "rest"),
    [
        pytest.param("a\x1b[31mb\x1b[0m", "ab", id="colour"),
        pytest.param("a\x1b[2J\x1b[Hb", "ab", id="clear"),
        pytest.param("\x1b]0;title\x07a", "a", id="title"),
        pytest.param("\x1b]0;title\na", "]0;title\na", id="title-without-end"),
        pytest.param("\x1b]8;;https://a.test\x1b\\a\x1b]8;;\x1b\\", "a", id="link"),
        pytest.param("a\x1b(B\x1b[mb", "ab", id="character-set"),
        pytest.param("ok\rno", "okno", id="overwritten"),
        pytest.param("ab\x08\x7f", "ab", id="backspace"),
        pytest.param("a\x9b2Jb", "ab", id="c1"),
        pytest.param("\x1b\x1b[31m[2J", "[2J", id="one-in-another"),
        pytest.param("a\u202eb\u2066c", "abc", id="another-order"),
        pytest.param("a\u2028b\u2029c\x85d\x0be", "abcde", id="lines"),
    ],
)
def test_control_sequences_are_removed(text: str, rest: str) -> None:
    assert sanitize(text) == rest


def test_no_control_character_is_missed() -> None:
    """By Unicode's own tables."""
    for character in map(chr, range(sys.maxunicode + 1)):
        is_control = unicodedata.category(character) in ("Cc", "Zl", "Zp")
        is_ordering = unicodedata.bidirectional(character) in (
            *("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"),
        )
        is_removed = sanitize(character) == ""
        if character not in "\n\t":
            assert is_removed == (is_control or is_ordering), ascii(character)


def test_our_own_sequences_pass_and_cannot_be_imitated() -> None:
    red = trusted("\x1b[31m")
    assert sanitize(f"{red}a") == "\x1b[31ma"
    mark = red.removesuffix("[31m")
    assert mark not in ("", "\x1b")
    assert sanitize(f"{mark[:-1]}[31m") == f"{mark[1:-1]}[31m"


def test_the_standard_streams_pass_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    buffers = {name: io.BytesIO() for name in ("stdout", "stderr")}
    for name, buffer in buffers.items():
        monkeypatch.setattr(sys, name, io.TextIOWrapper(buffer))
    standard_streams.prepare()
    standard_streams.prepare()  # a second call changes nothing
    for name, buffer in buffers.items():
        stream = getattr(sys, name)
        print("a\x1b[2Jb", trusted("\x1b[1m"), file=stream, end="")
        stream.writelines(["\x07c", "d"])
        stream.flush()
        assert buffer.getvalue() == b"ab \x1b[1mcd"


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_printed_command_is_one_line_that_a_shell_splits_into_its_words(shell):
    pieces = [*"aé1 '\"$`\\\n\t;&*#!%~-)", "$(id)", "{{", "\\c", "\x1b[2J", "\u202e", "\udcff"]
    rng = random.Random(0)
    words = ["".join(rng.choices(pieces, k=rng.randint(0, 4))) for _ in range(200)]
    if shell == "sh":  # which need not know $'…'
        words = [word.rstrip("\n") for word in words]
    command = shell_command("printf", r"%s\0", *words)
    assert command.isprintable()
    assert os.fsdecode(subprocess.check_output([shell, "-c", command])).split("\0")[:-1] == words
