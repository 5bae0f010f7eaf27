"""Runs restic on a machine over SSH, so that the user's computer does not need it."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import IO, cast

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.linux.apt import LOCK_TIMEOUT_S, TIMEOUT_S
from nodeagent.machine.ssh.remote_node import RemoteNode
from nodeagent.machine.volumes.restic_process import Call, ResticOutcome, run_on_pipe

# Its arguments are PROGRAM=PACKAGE. On a new machine, cloud-init may still be using apt.
INSTALL_SCRIPT = f"""
for each; do command -v "${{each%=*}}" >/dev/null || missing="$missing ${{each#*=}}"; done
[ "$missing" ] || exit 0
! [ -e {paths.CLOUD_INIT_ENABLED} ] || cloud-init status --wait >/dev/null
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
apt-get -qq update >/dev/null
apt-get -qq -o DPkg::Lock::Timeout={LOCK_TIMEOUT_S} install --no-install-recommends \\
    --no-remove $missing >/dev/null && echo $missing
"""


@frozen_dataclass
class RemoteRestic:
    """Its methods raise HostError."""

    node: RemoteNode

    def install(self, packages: Mapping[str, str]) -> list[str]:
        """Install the packages whose programs, the keys, are missing; return those packages."""
        pairs = [f"{program}={package}" for program, package in packages.items()]
        result = self.node.shell.run_script(
            self.node.login, INSTALL_SCRIPT, *pairs, timeout_s=TIMEOUT_S
        )
        self.node.check(result)
        return result.output.split()

    def run(self, call: Call, output: IO[bytes]) -> ResticOutcome:
        """Like `restic_process.run`."""
        with contextlib.closing(self.node.pipe(run_on_pipe, call)) as pipe:
            pipe.end_input()
            while chunk := pipe.read(None):
                output.write(chunk)
            result = pipe.wait()
        self.node.check(result)
        return cast(ResticOutcome, self.node.parse(ResticOutcome, result.last_line))
