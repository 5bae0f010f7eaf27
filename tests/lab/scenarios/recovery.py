"""Types `nodeagent recover`, and the commands that it prints."""

from __future__ import annotations

import re
import time

from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

NOTHING_LEFT = "Nothing is left to do"


def recover(machine: Machine, *words: str) -> tuple[int, str]:
    began = time.monotonic()
    done = machine.run("nodeagent", "recover", *words, check=False, timeout_s=700)
    print(
        f"\n$ nodeagent recover {' '.join(words)}   # {time.monotonic() - began:.0f} s, exit "
        f"{done.returncode}\n{done.stdout}{done.stderr}"
    )
    return done.returncode, done.stdout + done.stderr


def printed_command(machine: Machine) -> str:
    """Wait until `nodeagent recover` shows what is to be typed; return that, or NOTHING_LEFT."""

    def command() -> str | Waiting:
        code, said = recover(machine)
        if NOTHING_LEFT in said:
            return NOTHING_LEFT
        match = re.search(r"^Nothing is done yet: sudo (nodeagent recover .*)$", said, re.MULTILINE)
        return match[1] if code == 3 and match else Waiting(said)

    return wait_until(command, 180, "recover to show what is to be typed")


def type_in(machine: Machine, command: str) -> str:
    """Type a command, and return what it says; it must succeed."""
    program, verb, *words = command.split()
    assert (program, verb) == ("nodeagent", "recover")
    code, said = recover(machine, *words)
    assert code == 0, said
    return said
