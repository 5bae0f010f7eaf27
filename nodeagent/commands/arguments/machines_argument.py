"""Reads the file with a list of machines that is named on the command line."""

from __future__ import annotations

import json
from pathlib import Path

from nodeagent.core.errors import UsageError


def read_machine_list(file: Path) -> str:
    """Return the text of a list of machines; `-` is standard input. Raises UsageError.

    Bytes that cannot be decoded are replaced. Names and addresses are ASCII, so a spreadsheet may
    have its notes in any code page.
    """
    from nodeagent.core import file_limits
    from nodeagent.machine import input_file
    from nodeagent.spec import document

    file_name = input_file.display_name(file)
    try:
        data = document.read_bytes(file, file_limits.MACHINE_LIST)
    except OSError as error:
        raise UsageError(f"{file_name} cannot be read: {error.strerror}") from error
    except document.LimitError as error:
        raise UsageError(f"{file_name} has {error.excess}: {error.fix}") from None
    return data.decode(json.detect_encoding(data), "replace")
