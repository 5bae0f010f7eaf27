"""A node's volumes and containers, as its Engine lists them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from nodeagent.core.json_records import JsonView, flag, mapping, number, text, texts, views
from nodeagent.machine.swarm.services import SwarmService

SERVICE_LABEL = "com.docker.swarm.service.name"  # of a task's container
#: Of a container that is never started. The Engine cannot remove a volume that it mounts.
CARRY_LABEL = "nodeagent.carry"
_ANONYMOUS_VOLUME = re.compile(r"[0-9a-f]{64}")


class Volume(JsonView):
    """One entry of `GET /volumes`."""

    name = text("Name")
    driver = text("Driver")
    labels = mapping("Labels")
    options = mapping("Options")
    mount_point = text("Mountpoint")

    @property
    def is_anonymous(self) -> bool:
        return _ANONYMOUS_VOLUME.fullmatch(self.name) is not None

    @property
    def is_bind(self) -> bool:
        return bool({"bind", "rbind"} & set(str(self.options.get("o")).split(",")))

    @property
    def is_device(self) -> bool:
        """Whether its data is in its directory only while Docker has mounted it there."""
        return "device" in self.options and not self.is_bind

    @property
    def path(self) -> Path:
        return Path(self.options.get("device", "") if self.is_bind else self.mount_point)


class MountPoint(JsonView):
    """A mount of a container, with the templates of its service's spec filled in."""

    kind = text("Type")
    is_writable = flag("RW")
    target = text("Destination")
    propagation = text("Propagation")
    volume = text("Name")  # even if it is anonymous
    _path = text("Source")

    @property
    def source(self) -> str:
        """A volume's name or a path on the node, as in a spec; "" for a volume without a name."""
        if self.kind != "volume":
            return self._path
        return "" if _ANONYMOUS_VOLUME.fullmatch(self.volume) else self.volume


class ListedContainer(JsonView):
    """One entry of `GET /containers/json`."""

    id = text("Id")
    state = text("State")  # running | paused | exited | …
    created_at = number("Created")
    labels = mapping("Labels")
    mounts = views("Mounts", MountPoint)
    _names = texts("Names")
    _restart_policy = text("HostConfig.RestartPolicy.Name")  # only if the caller has added it

    @property
    def name(self) -> str:
        """Its own name; the others are those of links."""
        return min(self._names, key=lambda name: name.count("/"), default=self.id[:12]).lstrip("/")

    @property
    def may_run(self) -> bool:
        """Whether it is running, or the Engine will start it again, at the latest at boot."""
        return self.state in ("running", "paused", "restarting") or self._restart_policy == "always"

    @property
    def project(self) -> str:
        return str(self.labels.get("com.docker.compose.project", ""))

    @property
    def service_id(self) -> str:
        return str(self.labels.get("com.docker.swarm.service.id", ""))

    @property
    def service(self) -> str:
        """The name of the service whose task it is; "" for any other container."""
        return str(self.labels.get(SERVICE_LABEL, ""))

    @property
    def task_id(self) -> str:
        return str(self.labels.get("com.docker.swarm.task.id", ""))

    def as_service(self, labels: Mapping[str, str], volumes: Mapping[str, Volume]) -> SwarmService:
        """Build a service from these labels and this container's mounts, for use on workers."""
        mounts = []
        for mount in self.mounts:
            volume = volumes.get(mount.volume, Volume())
            driver = {"Name": volume.driver, "Options": volume.options}
            mounts.append(
                {
                    "Type": mount.kind,
                    "Source": mount.source,
                    "Target": mount.target,
                    "ReadOnly": not mount.is_writable,
                    "BindOptions": {"Propagation": mount.propagation},
                    "VolumeOptions": {"Labels": volume.labels, "DriverConfig": driver},
                }
            )
        template = {"ContainerSpec": {"Mounts": mounts}}
        return SwarmService.with_spec({"Labels": dict(labels), "TaskTemplate": template})
