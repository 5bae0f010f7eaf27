"""The internal verbs of encryption, which the agent and `push` run."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError


def add_to(verbs: Any) -> None:
    add_verb(verbs, "install-wireguard", run_install, example="sudo nodeagent install-wireguard")
    add_verb(verbs, "wait-for-encryption", run_wait, example="sudo nodeagent wait-for-encryption")


def run_install(_arguments: argparse.Namespace) -> int:
    require_root("install-wireguard")
    from nodeagent.agent.features.encryption.step import PACKAGES
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.apt import Apt
    from nodeagent.machine.linux.files import LocalFiles

    Apt(SystemClock()).install_missing(PACKAGES)
    for program in (paths.WG, paths.NFT):
        if not LocalFiles().exists(program):  # or the agent would start this again at once
            raise HostError("find", program, "it is installed in another directory")
    return Exit.OK


def run_wait(_arguments: argparse.Namespace) -> int:
    require_root("wait-for-encryption")
    from nodeagent.agent.features.encryption import switch_cluster
    from nodeagent.machine.local_host import local_host
    from nodeagent.shared.reports.encryption_status import MESSAGES
    from nodeagent.spec import spec

    print(
        MESSAGES[switch_cluster.wait_until_switched(spec.load(paths.SPEC, spec.Spec), local_host())]
    )
    return Exit.OK
