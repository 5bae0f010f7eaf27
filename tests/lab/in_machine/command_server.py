"""Runs the lab's commands in a machine with its own kernel, whatever the state of its network.

The lab puts a request `NAME.request` into a directory of the box, and gets `NAME.answer`. Both are
JSON. A request has either `command` and `input`, or the `path` of a file to read.
"""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

POLL_S = 0.1  # hostfs has no events, and each look takes a millisecond


def enter_shared_directory() -> None:
    """Make it the working directory, and take it out of the table of mounts again."""
    subprocess.run(["mount", "-t", "hostfs", "lab", "/mnt"], check=True)
    os.chdir("/mnt")
    subprocess.run(["umount", "--lazy", "/mnt"], check=True)


def answer_to(request: dict[str, Any]) -> dict[str, object]:
    if "path" in request:
        try:
            return {"text": Path(request["path"]).read_text("utf-8")}
        except OSError:
            return {"text": None}
    done = subprocess.run(
        request["command"],
        input=request["input"] or "",
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        cwd="/",
        check=False,
    )
    return {"returncode": done.returncode, "stdout": done.stdout, "stderr": done.stderr}


def serve(file: Path, request: dict[str, Any]) -> None:
    unfinished = file.with_suffix(".unfinished")
    unfinished.write_text(json.dumps(answer_to(request)), "utf-8")
    unfinished.rename(file.with_suffix(".answer"))


def main() -> None:
    enter_shared_directory()
    while True:
        for file in Path().glob("*.request"):
            try:
                request = json.loads(file.read_text("utf-8"))
                file.unlink()
            except FileNotFoundError:  # the lab has given up waiting
                continue
            threading.Thread(target=serve, args=(file, request), daemon=True).start()
        time.sleep(POLL_S)  # between two looks at the directory


if __name__ == "__main__":
    main()
