"""Has the real Packer provision a machine, and `verify-image` look at its disk."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests import programs
from tests.lab.clusters import cluster
from tests.lab.rig import host, packer
from tests.lab.rig.machine import VOLUMES, Machine


def pack(machine: Machine, data: Mapping[str, Any], directory: Path) -> None:
    """Have Packer provision a machine that runs, over SSH."""
    programs.need("ssh-keygen", package="openssh-client")
    lab, key, file = machine.lab, directory / "key", directory / "cluster.yaml"
    host.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    file.write_text(json.dumps(data))
    machine.write("/root/.ssh/authorized_keys", key.with_suffix(".pub").read_text(), 0o600)
    machine.sh("ssh-keygen -A; mkdir -p /run/sshd; /usr/sbin/sshd")  # its unit is masked
    given = {"release": cluster.release(), "cluster": file, "host": machine.address, "key": key}
    env = [f"{name}={value}" for name, value in packer.ENVIRONMENT.items()]
    said = lab.run("env", *env, *packer.words("build", "machine", given), timeout_s=600).stdout
    (lab.logs_dir / "packer.log").write_text(said)
    assert "fit to be cloned" in said


def verify(machine: Machine) -> tuple[int, list[str]]:
    """Switch it off; what `verify-image` says of its disk, mounted here."""
    machine.power_off()
    for volume in VOLUMES:
        host.run("mount", "--bind", machine.volumes / volume, machine.root / volume)
    ask = ("-m", "nodeagent", "verify-image", "--root", machine.root)
    said = host.run(sys.executable, *ask, cwd=cluster.PROJECT, check=False)
    return said.returncode, said.stdout.splitlines()
