"""Runs the tasks of `recover` on a node: see machine/ssh/calls.py.

`release` is the file of this computer's release if the installed one is too old, and otherwise "".
The next push removes what that unpacks.
"""

from __future__ import annotations

import os
from typing import NoReturn

from nodeagent.laptop.push.push_on_node import program_of
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import become, run_to_end


def run_survey(task_json: str, release: str) -> RemoteResult:
    return run_to_end(*program_of(release), "recovery-task", task_json)


def run_task(task_json: str, release: str) -> NoReturn:
    os.dup2(1, 2)  # so that an error is shown with its node's name
    become([*program_of(release), "recovery-task", task_json])
