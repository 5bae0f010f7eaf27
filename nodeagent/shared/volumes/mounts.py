"""Decides which of a service's mounts have data that exists on only one node."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import PurePosixPath

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.linux.proc import parse_mount_table
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import Mount, SwarmService

#: A label of a service or a volume, which declares that its data may be lost.
DISPOSABLE_LABEL = "nodeagent.disposable"
#: A label of a service or a container: others can safely write to its volumes at the same time.
CONCURRENT_LABEL = "nodeagent.concurrent"

# Paths that are specific to each machine, such as Docker's socket, or that are cleared at boot.
_SYSTEM_PATHS = (
    *("/run", "/var/run", "/dev", "/proc", "/sys", "/tmp"),
    *("/etc/localtime", "/etc/timezone"),
)
# Types in the mount table, and in a volume's option `type`, that other machines can mount too.
_SHARED_FILE_SYSTEM = re.compile(
    r"nfs4?|cifs|smb3|ceph|glusterfs|lustre|beegfs|ocfs2|gfs2|virtiofs|9p|efs"
    r"|fuse\.(glusterfs|ceph(-fuse)?|sshfs|s3fs|rclone|gcsfuse|juicefs|seaweedfs|mfs)"
)


@frozen_dataclass
class SharedStorage:
    """A node's shared storage, which cannot be recognised from a service's spec."""

    volumes: tuple[str, ...] = ()  # by name; a stack file calls them `external`
    paths: tuple[str, ...] = ()  # mount points of network file systems

    @classmethod
    def find(cls, mount_table: str, volumes: Iterable[JsonObject]) -> SharedStorage:
        """Read a node's /proc/mounts, and the entries of its `GET /volumes`."""
        paths = []
        for mount in parse_mount_table(mount_table):
            if _SHARED_FILE_SYSTEM.fullmatch(mount.file_system) and mount.mount_point != "/":
                paths.append(mount.mount_point)
        names = [
            volume["Name"]
            for volume in volumes
            if not _is_local_volume(volume.get("Driver"), nested_object(volume, "Options"), paths)
        ]
        return cls(tuple(sorted(names)), tuple(sorted(set(paths))))

    @classmethod
    def union(cls, of_nodes: Collection[SharedStorage]) -> SharedStorage:
        volumes = tuple(name for each in of_nodes for name in each.volumes)
        return cls(volumes, tuple(path for each in of_nodes for path in each.paths))


NOTHING_SHARED = SharedStorage()


def local_mounts(service: SwarmService, shared: SharedStorage = NOTHING_SHARED) -> list[Mount]:
    """Return the named volumes and writable bind mounts whose data is on a single node.

    Anonymous volumes are left out, because every new task gets an empty one.
    """
    if _is_disposable(service.labels) or _is_disposable(service.template.labels):
        return []
    return [mount for mount in service.template.mounts if _has_local_data(mount, shared)]


def shared_mounts(service: SwarmService, shared: SharedStorage) -> list[Mount]:
    """Return the named volumes and bind mounts whose data is on shared storage."""
    if _is_disposable(service.labels) or _is_disposable(service.template.labels):
        return []
    return [mount for mount in service.template.mounts if _has_shared_data(mount, shared)]


def has_data(service: SwarmService) -> bool:
    """Whether a service has any mount that the rules for volumes apply to, as its spec shows."""
    return bool(local_mounts(service) or shared_mounts(service, NOTHING_SHARED))


def writes_to(service: SwarmService, source: str) -> bool:
    mounts = [mount for mount in service.template.mounts if not mount.is_read_only]
    return any(mount.data_name == source for mount in mounts)


def is_per_replica(mount: Mount) -> bool:
    """Whether a mount's source is a template that gives each replica its own data."""
    return re.search(r"{{[^}]*\.Task\.Slot\b", mount.source) is not None


def is_concurrent(service: SwarmService) -> bool:
    labels = {**service.template.labels, **service.labels}
    return str(labels.get(CONCURRENT_LABEL)).lower() == "true"


def tasks_per_node(service: SwarmService) -> int:
    """Return how many of a service's tasks one node can run; 0 if there is no limit."""
    has_host_port = any(port.mode == "host" and port.published for port in service.ports)
    return 1 if has_host_port else service.template.max_replicas_per_node


def device_of(options: Mapping[str, str]) -> str:
    """Return the directory of a volume whose driver options make it a bind mount; else ""."""
    is_bind = {"bind", "rbind"} & set(str(options.get("o")).split(","))
    return str(options.get("device", "")) if is_bind else ""


def _has_local_data(mount: Mount, shared: SharedStorage) -> bool:
    if not mount.source:
        return False
    if mount.kind == "bind":
        return not mount.is_read_only and _is_local_path(mount.source, shared.paths)
    if _is_disposable(mount.volume_labels) or mount.source in shared.volumes:
        return False
    is_local = _is_local_volume(mount.driver, mount.driver_options, shared.paths)
    return mount.kind == "volume" and is_local


def _has_shared_data(mount: Mount, shared: SharedStorage) -> bool:
    if mount.kind == "bind":
        return any(map(PurePosixPath(mount.source).is_relative_to, shared.paths))
    is_in_memory = mount.driver_options.get("type") == "tmpfs"
    is_system_path = not _is_local_path(device_of(mount.driver_options), ())
    if not mount.source or _is_disposable(mount.volume_labels) or is_in_memory or is_system_path:
        return False
    return mount.kind == "volume" and not _has_local_data(mount, shared)


def _is_local_volume(
    driver: str | None, options: Mapping[str, str], shared_paths: Iterable[str]
) -> bool:
    """Whether a volume is local. Plugins count as shared, except those like `local-persist`."""
    if "local" not in (driver or "local"):
        return False
    if device := device_of(options):
        return _is_local_path(device, shared_paths)
    file_system = options.get("type", "")
    return file_system != "tmpfs" and not _SHARED_FILE_SYSTEM.fullmatch(file_system)


def _is_local_path(path: str, shared_paths: Iterable[str]) -> bool:
    return not any(map(PurePosixPath(path).is_relative_to, (*_SYSTEM_PATHS, *shared_paths)))


def _is_disposable(labels: Mapping[str, str]) -> bool:
    return str(labels.get(DISPOSABLE_LABEL)).lower() == "true"
