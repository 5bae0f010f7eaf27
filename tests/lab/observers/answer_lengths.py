"""Compares how long the answers of `diagnose` are, with those of another commit on the same faults.

NODEAGENT_ANSWERS=COMMIT:LOG make campaign NAME=diagnose_nodes
python -m tests.lab.observers.answer_lengths LOG
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import sys
from pathlib import Path

from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Machine

OTHER = "/root/other.pyz"
KEYS = ("other", "now")


def note_answers(machine: Machine, fault: str, *words: str) -> None:
    """Write both answers to the log, if the environment names one."""
    commit, _, log = os.environ.get("NODEAGENT_ANSWERS", "").partition(":")
    if not log:
        return
    from tests.lab.rig import releases

    url = machine.lab.serve(releases.of(commit), "answers.pyz")
    with contextlib.suppress(LabError):  # the fault may be in the network, or on the disk
        machine.sh(f"[ -f {OTHER} ] || curl -sSf -m 9 -o {OTHER} {url}")
        answers = {"fault": fault}
        for key, program in (("now", ["nodeagent"]), ("other", ["python3", OTHER])):
            done = machine.run(*program, "diagnose", *words, check=False, timeout_s=90)
            answers[key] = done.stdout
        with open(log, "a", encoding="utf-8") as file:
            file.write(json.dumps(answers) + "\n")


def main(log: str) -> None:
    entries = map(json.loads, Path(log).read_text("utf-8").splitlines())
    faults = ("BROKEN", "WARN")
    pairs = [each for each in entries if all(each[key].startswith(faults) for key in KEYS)]
    for key in KEYS:
        lines = statistics.median(len(each[key].splitlines()) for each in pairs)
        words = statistics.median(len(each[key].split()) for each in pairs)
        print(f"{key}: {lines:g} lines and {words:g} words, the median of {len(pairs)} answers")


if __name__ == "__main__":
    main(sys.argv[1])
