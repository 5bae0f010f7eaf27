"""Texts that mean something to a shell, a template or a file format, and how to find them again."""

from __future__ import annotations

import random
import subprocess

PIECES = [
    *"aé '\"$`\\\n;&*#%",
    "$HOME",
    "${a}",
    "$(id)",
    "{{",
    "}}",
    '{{"x"}}',
    "{{`x`}}",
    "{{ .a }}",
]
START = "xqzjvw"  # of each text, and of no word of ours


def texts(seed, count=40):
    rng = random.Random(seed)
    return [f"{START}{''.join(rng.choices(PIECES, k=rng.randint(1, 3)))}y" for _ in range(count)]


def is_plain(text):
    return text.replace(" ", "").isalpha()


def split_by_a_shell(command):
    printed = subprocess.check_output(["sh", "-c", f"printf '%s\\0' {command}"])
    return printed.decode().split("\0")[:-1]


def strings_in(value):
    """Yield the strings in JSON data, except for the keys."""
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from strings_in(each)
    elif isinstance(value, str):
        yield value
