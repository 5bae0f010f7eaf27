"""The user's own containers, which stop when `reset` restarts Docker with its original options.

They are recorded first, so repeating an interrupted command starts them too.
"""

from __future__ import annotations

import logging

from nodeagent.agent.converge.changes import RemoveFile, WriteFile
from nodeagent.agent.converge.cycle import Apply
from nodeagent.core import paths
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes.listings import ListedContainer

log = logging.getLogger(__name__)


@frozen_dataclass
class StartOwnContainer:
    id: str
    name: str

    def __str__(self) -> str:
        return f"start container {self.name} again"

    def apply(self, host: Host) -> None:
        host.engine.start_container(self.id)


def record(host: Host, apply: Apply) -> None:
    """Add the running containers to the record, if Docker may restart; raises HostError."""
    if not host.files.exists(paths.ENGINE_RECORD):
        return
    running = [each.id for each in _own_containers(host) if each.state == "running"]
    if running:
        ids = dict.fromkeys([*_recorded_ids(host), *running])
        apply(WriteFile(paths.STOPPED_CONTAINERS, " ".join(ids) + "\n", 0o600), host)


def start(host: Host, apply: Apply) -> None:
    """Start the recorded containers, and delete the record; raises HostError.

    A refusal is only a warning, because a container's overlay network ends with the Swarm.
    """
    if not host.files.exists(paths.STOPPED_CONTAINERS):
        return
    recorded = _recorded_ids(host)
    for container in _own_containers(host):
        if container.id not in recorded or container.state != "exited":
            continue
        try:
            apply(StartOwnContainer(container.id, container.name), host)
        except NoAnswer:
            raise
        except HostError as error:
            log.warning("container %s is no longer running: %s", container.name, error.cause)
    apply(RemoveFile(paths.STOPPED_CONTAINERS), host)


def _recorded_ids(host: Host) -> list[str]:
    return (host.files.read(paths.STOPPED_CONTAINERS) or "").split()


def _own_containers(host: Host) -> list[ListedContainer]:
    """Return the containers that are not a Swarm's tasks, the oldest first."""
    if not host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
        return []
    return [each for each in host.engine.listed_containers() if not each.task_id]
