"""What a boot does without, because the daemons and the agent wait for it."""

from __future__ import annotations

import subprocess
import sys


def test_an_ordinary_boot_loads_neither_the_spec_nor_the_steps() -> None:
    script = """
import os, sys
from nodeagent import cli
from nodeagent.agent import ordinary_boot
os.geteuid = lambda: 0
ordinary_boot.is_as_recorded = lambda files, network: True
print(int(cli.main(["before-daemons"])), {"yaml", "nodeagent.agent.steps"} & set(sys.modules))
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "0 set()\n"
