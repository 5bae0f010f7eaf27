"""Runs `nodeagent run` inside a machine, with other values for some of its waits.

It is not part of the program. `cluster.shorter_waits` installs it, and writes `WAITS`.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path

from nodeagent import cli

WAITS = Path("/srv/waits.json")


def main() -> int:
    for name, seconds in json.loads(WAITS.read_text("utf-8")).items():
        module_name, _, constant = name.rpartition(".")
        module = importlib.import_module(f"nodeagent.{module_name}")
        if not hasattr(module, constant):
            raise SystemExit(f"the program has no constant {name}")
        setattr(module, constant, seconds)
    return cli.main(["run"])


if __name__ == "__main__":
    sys.exit(main())
