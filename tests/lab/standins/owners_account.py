"""The account at the provider, and the laptop with doctl, with which a page's reader begins."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from tests.lab.clusters import cluster
from tests.lab.rig import images, versions
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins.account import Account, make_laptop


def without_a_registry(home: Path, server: str = "server2") -> Callable[[Machine], None]:
    """Have a server play a registry's part for Consul's image; returns what prepares a machine."""
    archive = images.consul_archive()
    digest = cluster.digest(archive)
    (home / "demo").mkdir(0o700)
    options = f"consul:\n  image: {images.CONSUL_IMAGE}\n  sha256: {digest}\n"
    (home / "demo/cluster.yaml").write_text(options)

    def prepare(machine: Machine) -> None:
        if machine.name == server:
            kept = machine.state / "images"
            kept.mkdir(parents=True)
            shutil.copy(archive, kept / digest)

    return prepare


def new_account(lab: Lab, home: Path) -> Account:
    """An account, and in `home` its owner's key and doctl."""
    key = make_laptop(home)
    doctl = home / "bin/doctl"
    if named := versions.doctl():
        doctl.symlink_to(named)
    else:
        program = cluster.PROJECT / "tests/lab/standins/doctl.py"
        doctl.write_text(f'#!/bin/sh\nexec {sys.executable} -I {program} "$@"\n')
        doctl.chmod(0o755)
    return Account(lab, key, without_a_registry(home))
