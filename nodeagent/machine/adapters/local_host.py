"""This machine, as a `Host`: one adapter for each outside system.

The steps, the operations and the agent get a `Host` and import no adapter. Tests hand them one with
the stand-ins of tests/unit/fakes.py. To import this module takes long, because the adapters import
their libraries: a command does so only once it needs it.
"""

from __future__ import annotations

from typing import Any

from nodeagent import paths
from nodeagent.machine.adapters.classic_manager import SwarmManager
from nodeagent.machine.adapters.clock import SystemClock
from nodeagent.machine.adapters.consul import LocalConsul
from nodeagent.machine.adapters.dockerd import Dockerd
from nodeagent.machine.adapters.downloads import Downloads, ImageFiles
from nodeagent.machine.adapters.engine import DockerDaemon
from nodeagent.machine.adapters.engine_images import DockerImages
from nodeagent.machine.adapters.files import LocalFiles
from nodeagent.machine.adapters.helper_process import OutOfProcess
from nodeagent.machine.adapters.metadata import MetadataService
from nodeagent.machine.adapters.network import LocalNetwork
from nodeagent.machine.adapters.prefetch import WITH_KEYS
from nodeagent.machine.adapters.resolver import DnsResolver
from nodeagent.machine.adapters.systemd import SystemdManager
from nodeagent.machine.protocols import Host

#: The answers of these methods follow from their arguments.
_COMPUTED = (
    *("derive", "authority", "matches", "certificates", "is_request", "is_signed", "is_pair"),
    "unseal",
)
# All hosts of a process share it, with what it remembers.
_PKI: Any = OutOfProcess("nodeagent.machine.adapters.pki", "LocalPki", _COMPUTED, WITH_KEYS)


def local_host() -> Host:
    """Return the machine this process runs on. Nothing is connected before it is used."""
    return Host(
        files=LocalFiles(),
        web=Downloads(),
        images=ImageFiles(),
        systemd=SystemdManager(),
        engine=DockerDaemon(socket=paths.ENGINE_SOCKET, name="the Docker Engine"),
        engine_images=DockerImages(socket=paths.ENGINE_SOCKET),
        engine_program=Dockerd(),
        system_engine=DockerDaemon(socket=paths.SYSTEM_ENGINE_SOCKET, name="the System Engine"),
        consul=LocalConsul(with_keys=WITH_KEYS),
        manager=SwarmManager(),
        resolver=DnsResolver(),
        network=LocalNetwork(),
        metadata=MetadataService(),
        pki=_PKI,
        clock=SystemClock(),
    )
