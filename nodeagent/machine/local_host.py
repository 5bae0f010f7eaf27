"""Builds the `Host` of this machine, with one adapter for each outside system.

The steps, the operations and the agent receive a `Host` and import no adapter. Tests pass a `Host`
made of the fakes of tests/unit/fakes.py. Importing all adapters is slow, so a command imports this
module only once it needs it. py-consul and the Docker SDK are imported later still, by the first
request.
"""

from __future__ import annotations

from typing import Any

from nodeagent.core import paths
from nodeagent.machine.classic import SwarmManager
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.consul.client import LocalConsul
from nodeagent.machine.docker.dockerd import Dockerd, version_if_running
from nodeagent.machine.docker.engine import DockerDaemon
from nodeagent.machine.docker.images import DockerImages
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.network.downloads import Downloads, ImageFiles, with_backoff
from nodeagent.machine.network.local_network import LocalNetwork
from nodeagent.machine.network.resolver import DnsResolver
from nodeagent.machine.process.helper_process import PKI_PROCESS, OutOfProcess
from nodeagent.machine.protocols import Host
from nodeagent.machine.provider import MetadataService
from nodeagent.machine.systemd import SystemdManager

# All hosts of a process share these, and their cached results.
_DOCKERD = Dockerd(version_if_running=version_if_running)
_SEED_KEYS = OutOfProcess(
    "nodeagent.machine.pki.seeds", "SeedKeys", ("derive", "unseal"), PKI_PROCESS
)
_PKI: Any = OutOfProcess(
    "nodeagent.machine.pki.local_pki",
    "LocalPki",
    ("authority", "matches", "certificates", "is_request", "is_signed", "is_pair"),
    PKI_PROCESS,
    # For these methods the helper process does not have to import the X.509 code.
    delegates=dict.fromkeys(("seed", "derive", "unseal"), _SEED_KEYS),
)


def local_host() -> Host:
    """Return the machine this process runs on. Nothing is connected before it is used."""
    host = Host(
        files=LocalFiles(),
        web=Downloads(),
        images=ImageFiles(),
        systemd=SystemdManager(),
        engine=DockerDaemon(socket=paths.ENGINE_SOCKET, name="the Docker Engine"),
        engine_images=DockerImages(socket=paths.ENGINE_SOCKET),
        engine_program=_DOCKERD,
        system_engine=DockerDaemon(socket=paths.SYSTEM_ENGINE_SOCKET, name="the System Engine"),
        consul=LocalConsul(),
        manager=SwarmManager(),
        resolver=DnsResolver(),
        network=LocalNetwork(),
        metadata=MetadataService(),
        pki=_PKI,
        clock=SystemClock(),
    )
    return with_backoff(host)
