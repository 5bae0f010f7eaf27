"""Says what each mount of a service is: data, shared storage, the machine's own, or disposable.

`classify` is the one answer for `deploy`, backups, drains and `diagnose`. The other functions
select mounts by that answer.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import PurePosixPath
from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.machine.linux.proc import parse_mount_table
from nodeagent.machine.swarm.services import Mount, SwarmService, data_name

MountClass = Literal[
    "data",  # it exists on one node, and must be kept
    "shared",  # it is on storage that other nodes can mount too
    "machine",  # the machine provides it, as it does Docker's socket
    "disposable",  # it may be lost
]

#: A label of a service or a volume, which declares that its data may be lost.
DISPOSABLE_LABEL = "nodeagent.disposable"
#: A label of a service or a container: others can safely write to its volumes at the same time.
CONCURRENT_LABEL = "nodeagent.concurrent"
#: A label of a service. With `false`, its bind mounts are not backed up. With `true`, even those
#: below the machine's own directories are data.
BINDS_LABEL = "nodeagent.backup.binds"

# Kernel interfaces, and the sockets of the machine's daemons.
_INTERFACES = re.compile(
    r"/|/(proc|sys|dev(?!/shm/))(/.*)?|/tmp|/etc/(localtime|timezone)"
    r"|(/var)?/run(/(docker|containerd|dbus|lock|log|netns|systemd|udev|utmp|xtables)\b.*)?"
)
_CLEARED_AT_BOOT = re.compile(r"(/run|/var/run|/tmp|/dev/shm)/.+")
# Monitoring and log collectors often mount the system's files without `:ro`. Any path that is not
# listed is data, such as /etc/letsencrypt or /usr/src/app/data, so a gap here loses nothing.
_SYSTEM_FILES = re.compile(
    # These also contain the directories of applications.
    r"/(etc(/docker|/ssl|/ssl/private)?|lib|opt|usr(/local)?(/lib|/share|/src)?"
    r"|var(/lib|/lib/docker|/lib/docker/volumes|/log)?)"
    # These contain only the system's files.
    r"|/(boot|opt/nodeagent|var/log/journal|(usr/|usr/local/)?(bin|include|lib64|libexec|sbin)"
    r"|(usr/)?lib/(firmware|locale|modules|os-release|ssl|systemd|udev|\w+-linux-gnu)"
    r"|usr/(local/)?share/(ca-certificates|fonts|locale|zoneinfo)|usr/src/(kernels|linux[^/]*)"
    r"|var/lib/(apt|containerd|dbus|dpkg|nodeagent|systemd)"
    r"|var/lib/docker/(buildkit|containers|image|network|overlay2|plugins|rootfs|swarm)"
    r"|etc/(ca-certificates|docker/(certs\.d|daemon\.json)|group|hostname|hosts|machine-id"
    r"|nodeagent|os-release|passwd|pki|resolv\.conf|shadow|ssh|ssl/certs|systemd))(/.*)?"
)
_LOGS = re.compile(r"/var/log/.+")
# In a container, these are for files that a program can recreate (Filesystem Hierarchy Standard).
_TEMPORARY_TARGETS = re.compile(r"(/dev|/run|/tmp|/var/cache|/var/run|/var/tmp)(/.*)?")
_PLAIN_PATH = re.compile(r"(/[A-Za-z0-9_.]+)+")  # its name needs no digest to be unique
_MAX_PATH_LENGTH = 60  # in a name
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
            if is_shared_file_system(mount.file_system) and mount.mount_point != "/":
                paths.append(mount.mount_point)
        names = []
        for volume in volumes:
            options = nested_object(volume, "Options")
            if _classify_volume(volume.get("Driver"), options, paths) != "data":
                names.append(volume["Name"])
        return cls(tuple(sorted(names)), tuple(sorted(set(paths))))

    @classmethod
    def union(cls, of_nodes: Collection[SharedStorage]) -> SharedStorage:
        volumes = tuple(name for each in of_nodes for name in each.volumes)
        return cls(volumes, tuple(path for each in of_nodes for path in each.paths))


NOTHING_SHARED = SharedStorage()


def classify(
    service: SwarmService, mount: Mount, shared: SharedStorage = NOTHING_SHARED
) -> MountClass:
    """Return what one of the `real_mounts` of a service is."""
    found = classify_source(mount, shared)
    if mount.kind == "bind" and found != "shared":
        if mount.is_read_only:
            return "machine"
        if label_of(service, BINDS_LABEL) == "true" and _can_be_kept(mount.source):
            found = "data"
    if mount.is_anonymous and (service.is_job or _is_temporary(mount)):
        return "disposable"
    is_exempt = is_disposable(service) or _is_true(mount.volume_labels, DISPOSABLE_LABEL)
    return "disposable" if is_exempt and found != "machine" else found


def classify_source(mount: Mount, shared: SharedStorage = NOTHING_SHARED) -> MountClass:
    """Return what a mount is for a service that writes to it, if no label says otherwise."""
    if mount.kind == "bind":
        found = classify_path(mount.source, shared.paths)
        # With shared propagation, the service may have mounted that storage for the whole machine.
        inside = [each for each in shared.paths if each.startswith(f"{mount.data_name}/")]
        is_mounter = found == "data" and inside and mount.propagation.endswith("shared")
        return "shared" if is_mounter else found
    if mount.kind != "volume":
        return "shared" if mount.kind == "cluster" else "disposable"
    found = _classify_volume(mount.driver, mount.driver_options, shared.paths)
    return "shared" if found == "data" and mount.source in shared.volumes else found


def classify_path(path: str, shared_paths: Iterable[str] = ()) -> MountClass:
    """Like `classify_source`, for a path on a node."""
    path = _normalized(path)
    if any(map(PurePosixPath(path).is_relative_to, shared_paths)):
        return "shared"
    if _INTERFACES.fullmatch(path) or _SYSTEM_FILES.fullmatch(path):
        return "machine"
    return "disposable" if is_cleared_at_boot(path) or is_log(path) else "data"


def real_mounts(service: SwarmService, image_volumes: Iterable[str] = ()) -> list[Mount]:
    """Return a service's mounts, and the anonymous volumes that the Engine adds for its image.

    Only a mount at the very same path replaces a volume of the image; one at its parent does not.
    """
    mounts = service.template.mounts
    targets = {mount.path for mount in mounts}
    added = sorted(set(map(_normalized, image_volumes)) - targets)
    return [*mounts, *(Mount({"Type": "volume", "Target": target}) for target in added)]


def local_mounts(service: SwarmService, shared: SharedStorage = NOTHING_SHARED) -> list[Mount]:
    """Return the named volumes and the bind mounts that are data."""
    named = [mount for mount in service.template.mounts if mount.source]
    return [mount for mount in named if classify(service, mount, shared) == "data"]


def anonymous_mounts(service: SwarmService, image_volumes: Iterable[str] = ()) -> list[Mount]:
    """Return the anonymous volumes that are data. A Swarm gives each new task empty ones."""
    anonymous = [mount for mount in real_mounts(service, image_volumes) if mount.is_anonymous]
    return [mount for mount in anonymous if classify(service, mount) == "data"]


def shared_mounts(service: SwarmService, shared: SharedStorage) -> list[Mount]:
    """Return the named volumes and the bind mounts that are on shared storage."""
    mounts = [mount for mount in service.template.mounts if mount.kind != "cluster"]
    return [mount for mount in mounts if classify(service, mount, shared) == "shared"]


def has_data(service: SwarmService) -> bool:
    """Whether a service has any mount that the rules for volumes apply to, as its spec shows."""
    return bool(local_mounts(service) or shared_mounts(service, NOTHING_SHARED))


def writes_to(service: SwarmService, source: str) -> bool:
    mounts = [mount for mount in service.template.mounts if not mount.is_read_only]
    return any(mount.data_name == source for mount in mounts)


def exclusive_data(service: SwarmService) -> str:
    """Name a mount that only one of its tasks may write to, as `volume db`; "" for none."""
    written = [mount for mount in local_mounts(service) if not mount.is_read_only]
    if not written or is_concurrent(service):
        return ""
    return f"{'path' if written[0].kind == 'bind' else 'volume'} {written[0].source}"


def overlaps_in_updates(service: SwarmService) -> bool:
    """Whether an update would start a new writer before it stops the old one."""
    return service.update_order == "start-first" and bool(exclusive_data(service))


def is_per_replica(mount: Mount) -> bool:
    """Whether a mount's source is a template that gives each replica its own data."""
    return re.search(r"{{[^}]*\.Task\.Slot\b", mount.source) is not None


def is_cleared_at_boot(path: str) -> bool:
    return _CLEARED_AT_BOOT.fullmatch(_normalized(path)) is not None


def is_shared_file_system(file_system: str) -> bool:
    return _SHARED_FILE_SYSTEM.fullmatch(file_system) is not None


def is_log(path: str) -> bool:
    return _LOGS.fullmatch(_normalized(path)) is not None


def is_concurrent(service: SwarmService) -> bool:
    return label_of(service, CONCURRENT_LABEL) == "true"


def is_disposable(service: SwarmService) -> bool:
    both = (service.labels, service.template.labels)
    return any(_is_true(labels, DISPOSABLE_LABEL) for labels in both)


def label_of(service: SwarmService, name: str) -> str:
    """Return a label of a service, or else of its containers, in lower case."""
    return str(service.labels.get(name, service.template.labels.get(name, ""))).lower()


def tasks_per_node(service: SwarmService) -> int:
    """Return how many of a service's tasks one node can run; 0 if there is no limit."""
    has_host_port = any(port.mode == "host" and port.published for port in service.ports)
    return 1 if has_host_port else service.template.max_replicas_per_node


def device_of(options: Mapping[str, str]) -> str:
    """Return the directory of a volume whose driver options make it a bind mount; else ""."""
    is_bind = {"bind", "rbind"} & set(str(options.get("o")).split(","))
    return str(options.get("device", "")) if is_bind else ""


def _can_be_kept(path: str) -> bool:
    return not (_INTERFACES.fullmatch(_normalized(path)) or is_cleared_at_boot(path))


def _is_temporary(anonymous: Mount) -> bool:
    return anonymous.is_read_only or _TEMPORARY_TARGETS.fullmatch(anonymous.path) is not None


def _classify_volume(
    driver: str | None, options: Mapping[str, str], shared_paths: Iterable[str]
) -> MountClass:
    """Plugins count as shared storage, except those like `local-persist`."""
    if "local" not in (driver or "local"):
        return "shared"
    if device := device_of(options):
        found = classify_path(device, shared_paths)
        # A volume is meant to be kept, even if its directory is among the system's files.
        return "data" if found != "shared" and _can_be_kept(device) else found
    file_system = options.get("type", "")
    if is_shared_file_system(file_system):
        return "shared"
    return "disposable" if file_system == "tmpfs" else "data"


def _normalized(path: str) -> str:
    return data_name(f"/{path}") or "/"


def _is_true(labels: Mapping[str, str], name: str) -> bool:
    return str(labels.get(name)).lower() == "true"


def volume_name(service: str, target: str) -> str:
    """Return the name for a service's anonymous volume.

    Running stacks have their data under these names. A service's name has no dot.
    """
    words = re.sub(r"[^A-Za-z0-9_.]+", "-", target).strip("-")
    if _PLAIN_PATH.fullmatch(target) and len(words) <= _MAX_PATH_LENGTH:
        return f"{service}.{words}"
    digest = hashlib.sha256(target.encode()).hexdigest()[:8]
    return f"{service}.{words[-_MAX_PATH_LENGTH:]}--{digest}"
