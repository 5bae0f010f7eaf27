"""Reads the files that are named on the command line.

`-` is standard input. UTF-16 is accepted as text, because PowerShell's `>` writes it.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import BinaryIO

STANDARD_INPUT = Path("-")


def display_name(file: Path) -> str:
    """Return the file's name for messages."""
    return "standard input" if file == STANDARD_INPUT else str(file)


def read(file: Path, limit_bytes: int) -> bytes:
    """Return the file's content, up to `limit_bytes`; raises OSError."""
    if file == STANDARD_INPUT:
        return sys.stdin.buffer.read(limit_bytes)
    with file.open("rb") as opened:
        return opened.read(limit_bytes)


def decode(data: bytes) -> str:
    """Decode text whose encoding shows in a byte order mark or in zeros in the first four bytes.

    The default is UTF-8. Raises UnicodeDecodeError for invalid text. It works only for formats that
    begin with an ASCII character, as YAML and JSON do here.
    """
    return data.decode(json.detect_encoding(data))


def open_without_blocking(path: str) -> BinaryIO:
    """Open a regular file, even if a pipe has replaced it since it was listed; raises OSError."""
    return open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb")


def is_zero_filled(data: bytes) -> bool:
    """Whether a file has only zero bytes, as a power cut can leave a newly written one."""
    return bool(data) and not data.strip(b"\0")
