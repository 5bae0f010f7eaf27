"""Runs restic on another machine, over SSH, so that the owner's computer needs none."""

from __future__ import annotations

import inspect
import json
import os
import tempfile
from collections.abc import Mapping
from typing import IO

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import JsonView, number, text
from nodeagent.machine.linux.apt import LOCK_TIMEOUT_S, TIMEOUT_S
from nodeagent.machine.protocols import RemoteShell
from nodeagent.machine.volumes import restic_process
from nodeagent.machine.volumes.restic_process import Call, Outcome

MAX_OUTCOME_BYTES = 1 << 16
# Its arguments are PROGRAM=PACKAGE. On a new machine, cloud-init may still be using apt.
_INSTALL_SCRIPT = f"""
for each; do command -v "${{each%=*}}" >/dev/null || missing="$missing ${{each#*=}}"; done
[ "$missing" ] || exit 0
! [ -e {paths.CLOUD_INIT_ENABLED} ] || cloud-init status --wait >/dev/null
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
apt-get -qq update
exec apt-get -qq -o DPkg::Lock::Timeout={LOCK_TIMEOUT_S} install --no-install-recommends \\
    --no-remove $missing >/dev/null
"""
# The outcome follows restic's output, on a line of its own.
_MAIN = """
import json, sys
outcome = run(json.loads({call!r}), sys.stdout.buffer)
outcome["errors"] = outcome["errors"][-4000:]
print("\\n" + json.dumps(outcome), end="")
"""


class _Outcome(JsonView):
    exit_code = number("exit_code", -1)
    errors = text("errors")


@frozen_dataclass
class RemoteRestic:
    """The restic of the machine with this login."""

    shell: RemoteShell
    login: str

    def install(self, packages: Mapping[str, str]) -> None:
        """Install the packages whose programs are missing; the keys are the programs' names."""
        pairs = [f"{program}={package}" for program, package in packages.items()]
        self.shell.run(self.login, _INSTALL_SCRIPT, *pairs, timeout_s=TIMEOUT_S)

    def run(self, call: Call, output: IO[bytes]) -> Outcome:
        """As `restic_process.run`; raises HostError. The secrets are in no argument."""
        script = inspect.getsource(restic_process) + _MAIN.format(call=json.dumps(call))
        with tempfile.TemporaryFile() as source:
            source.write(script.encode())
            source.seek(0)
            self.shell.attach(self.login, "exec python3 -", output=output, stdin=source)
        start = output.seek(max(output.seek(0, os.SEEK_END) - MAX_OUTCOME_BYTES, 0))
        before, _, last_line = output.read().rpartition(b"\n")
        output.truncate(start + len(before))
        try:
            outcome = _Outcome(json_text.parse(last_line))
        except ValueError as error:
            raise HostError("run restic on", self.login, "unclear answer") from error
        exit_code = None if outcome.data.get("exit_code", 1) is None else outcome.exit_code
        return {"exit_code": exit_code, "errors": outcome.errors}
