"""Explains a task whose bind mounts, volumes, secrets or configs could not be set up.

The wordings are those of moby daemon/cluster/executor/container/validate.go, daemon/volume/,
daemon/container_operations_unix.go and daemon/oci_linux.go, and of runc's rootfs_linux.go.
"""

from __future__ import annotations

import re
import shlex
from pathlib import PurePosixPath

from nodeagent.agent.features.service_failures.records import excerpt
from nodeagent.core import error_texts
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import (
    DIAGNOSE,
    KnownError,
    TaskContext,
)
from nodeagent.diagnose.service_failures.failure_types import Explanation

_SOURCE_MISSING = re.compile(
    r"(?:bind source path does not exist|source path not found): (?P<path>.+)"
    r"|failed to mount local volume: mount (?P<device>/[^/:][^:]*):.*flags: 0x[15]\w{3}\b"
    r".*no such file or directory"
)
_FILE_NAME = re.compile(
    r"\.(conf|cnf|cfg|config|ini|env|json|ya?ml|toml|xml|hcl|properties|txt|log|html|php|js|py|sh"
    r"|sql|db|sqlite3?|pem|crt|key|sock|socket|pid|htpasswd)$"
    r"|/([A-Z]\w+file|localtime|timezone|hosts|hostname|passwd|group|machine-id)$"
)
_PROVIDED_BY_SYSTEM = ("/dev/", "/proc/", "/sys/", "/run/", "/var/run/", "/var/lib/docker/")

_VOLUME = r"volumes/(?P<volume>\w[\w.-]*)/_data"
_SHARE = _VOLUME + r".*failed to mount local volume.*"
_INSPECT_VOLUME = ("docker volume inspect $volume",)
_OPTIONS_ARE_KEPT = (
    "a node keeps the options with which it has first made a volume: after changing them, give "
    "the volume a new name"
)
_MOUNTS = ("Mounts",)
_FILES = ("Secrets", "Configs", "Mounts", "ReadOnly", "Image")

_MOUNT_ERRORS = (
    KnownError(
        "secret-target",
        r'mounting "\S+/containers/\w+/(?:mounts/secrets|secrets|configs)/\S+" to rootfs.* at '
        r'"(?P<target>[^"]+)"',
        "a secret or config cannot be put at $target in the container on $node",
        "its target has to be a file's path, and not lie in a read-only mount or below a file",
        settings=_FILES,
    ),
    KnownError(
        "secret-template",
        r"expand templated (?P<what>secret|config)",
        "the template of one of its ${what}s cannot be expanded on $node",
        "correct the template; it can only use secrets and configs that the service has",
        settings=_FILES,
    ),
    KnownError(
        "secret-unavailable",
        r"unable to get (?P<what>secret|config) from|(secret|config) store is not initialized"
        r"|\b(secret|config) \S+ not found",
        "$node has not received one of the service's secrets or configs from the servers",
        "if a secret comes from a driver, that plugin has to work on the servers",
        look=(DIAGNOSE,),
        settings=_FILES,
    ),
    KnownError(
        "secret-not-written",
        r"error (injecting|setting [\w ]+ for|creating) (secret|config)|setup secret mount",
        "$node cannot write one of the service's secrets or configs for the container",
        "its uid and gid have to be numbers",
        look=(DIAGNOSE,),
        settings=_FILES,
    ),
    KnownError(
        "mount-wrong-type",
        r'mounting "(?P<source>[^"]+)" to rootfs.* at "(?P<target>[^"]+)".*(not|is) a directory',
        "$source on $node cannot be mounted at $target: one is a file and the other a directory",
        "correct the mount's source or target; `docker run -v` leaves an empty directory where a "
        "file was missing",
        look=("ls -ld -- $source",),
        settings=("Mounts", "Image"),
    ),
    KnownError(
        "mount-wrong-type",
        r"(?:cannot mount volume over existing file, file exists|source) \S*?(?:merged|rootfs/\w+)"
        r"(?P<target>/\S+)",
        "a volume cannot be mounted at $target on $node, because that is a file in the image",
        "a volume is a directory: mount it at a directory, or use a config for the file",
        settings=("Mounts", "Image"),
    ),
    KnownError(
        "mount-target",
        r'mounting "(?P<source>[^"]+)" to rootfs.* at "(?P<target>[^"]+)".*'
        + error_texts.READ_ONLY,
        "the mount point $target cannot be made on $node, because it lies in a read-only mount",
        "create it in the source of the outer mount, or mount it elsewhere",
        settings=_FILES,
    ),
    KnownError(
        "mount-propagation",
        r"path (?P<path>.+) is mounted on (?P<parent>.+) but it is not a shared",
        "the bind mount of $path wants propagation, but $parent is not a shared mount on $node",
        "make it one with `mount --make-rshared`, or remove the mount's propagation",
        look=("findmnt -o TARGET,PROPAGATION -- $parent",),
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-server-unknown",
        r"error resolving passed in network volume address: lookup (?P<host>\w[\w.-]*)",
        "$node cannot mount a volume: the name of its server, $host, does not resolve there",
        _OPTIONS_ARE_KEPT,
        look=(DIAGNOSE,),
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-server-unreachable",
        _SHARE + r"(connection refused|timed out|no route to host|unreachable|host is down"
        r"|now in progress)",
        "$node cannot mount the volume $volume: its file server does not answer",
        "the server is down, its address is wrong, or a firewall is in the way",
        look=_INSPECT_VOLUME,
    ),
    KnownError(
        "volume-access-denied",
        _SHARE + r"(permission denied|operation not permitted|key has expired)",
        "$node cannot mount the volume $volume: it is denied access to the share",
        "an NFS server has to export the path to this node's address, and a CIFS server has to "
        "accept the volume's user and password",
        look=_INSPECT_VOLUME,
    ),
    KnownError(
        "volume-share-missing",
        _SHARE + r"no such file or directory",
        "$node cannot mount the volume $volume: the path or share that it names does not exist",
        "create it on the file server; " + _OPTIONS_ARE_KEPT,
        look=_INSPECT_VOLUME,
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-type-unsupported",
        _SHARE + r"no such device",
        "$node cannot mount the volume $volume: its kernel lacks that type of file system",
        "correct the option `type`, or install the kernel's module for it",
        look=(*_INSPECT_VOLUME, "cat /proc/filesystems"),
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-options",
        _SHARE + r"(invalid argument|not supported)",
        "$node cannot mount the volume $volume: the kernel or the server refuses its options",
        "NFS needs addr= and a version that the server speaks, and options of mount helpers, such "
        "as credentials=, do not work; " + _OPTIONS_ARE_KEPT,
        look=(*_INSPECT_VOLUME, "dmesg | tail"),
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-not-populated",
        r"(?:chown|chmod|copy \w+|populate volume).*" + _VOLUME + r".*(not permitted|denied|"
        r"not supported)",
        "$node may not copy the image's files and owner into the volume $volume",
        "NFS with root_squash forbids it: set `nocopy` on the mount",
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-plugin-missing",
        r"volume plugin (?P<plugin>[^\s:]+(?::[\w.-]+)?).*(not found|disabled)",
        "the volume driver $plugin is not installed or not enabled on $node",
        "every node that may run the service needs the plugin, with its settings",
        look=("docker plugin ls",),
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-plugin-failed",
        r"VolumeDriver\.\w+|/run/docker/plugins/.*[Vv]olume|volume.*/run/docker/plugins/",
        "the driver of one of its volumes fails on $node",
        look=("docker plugin ls", "journalctl -u docker.service | grep plugin= | tail"),
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-options",
        r"create (?P<volume>\w[\w.-]*): (invalid option|missing required option|quota size)",
        "$node cannot create the volume $volume: its driver refuses the options",
        "the driver `local` takes type, device and o, and needs the first two together",
        settings=_MOUNTS,
    ),
    KnownError(
        "volume-not-mounted",
        _VOLUME,
        "$node cannot mount the volume $volume",
        look=(*_INSPECT_VOLUME, DIAGNOSE),
        settings=_MOUNTS,
    ),
    KnownError(
        "mount-invalid",
        r"invalid (\w+ )?mount|invalid (tmpfs|npipe) source|[Dd]uplicate mount point"
        r"|invalid characters for a local volume|cannot access path .* volume|volume name is too",
        "the Engine on $node refuses one of the service's mounts",
        "targets and the sources of bind mounts are absolute paths, a volume's source is a name, "
        "and a subpath has to exist in its volume",
        settings=_MOUNTS,
    ),
    KnownError(
        "mount-failed",
        r'mounting "(?P<source>[^"]+)" to rootfs.* at "(?P<target>[^"]+)"',
        "$node cannot mount $source at $target in the container",
        look=(DIAGNOSE,),
        settings=_MOUNTS,
    ),
)


def explain_mount(task: TaskContext) -> Explanation | None:
    """Return what is wrong with a mount; None if the task has failed for another reason."""
    missing = _SOURCE_MISSING.search(task.error)
    if missing:
        return _missing_source(task, missing["path"] or missing["device"])
    return task.explain_known(_MOUNT_ERRORS)


def _missing_source(task: TaskContext, source: str) -> Explanation:
    cause = f"{excerpt(source)}, the source of a bind mount, does not exist on {task.node}"
    target = _target_of(task, source)
    if target is None or not _is_data_directory(source, target):
        return task.explanation(
            "bind-file-missing",
            cause,
            "it seems to be a file, or something that another program provides, so an empty "
            "directory would not do",
            "put it on every node that may run the service, use a config or a secret in its place, "
            "or keep the service on the nodes that have it with a constraint",
            remedy=task.rollback("Mounts"),
        )
    return task.explanation(
        "bind-source-missing",
        cause,
        "the Swarm neither creates nor copies it: every node that may run the service needs it",
        "the fix makes an empty directory; if the data are on another node or on a disk that is "
        "not mounted, add a constraint or mount the disk instead",
        remedy=task.repair_node(f"mkdir -p {shlex.quote(source)}"),
    )


def _target_of(task: TaskContext, source: str) -> str | None:
    """Return where the spec mounts this path; None if it does not.

    The error is the node's word. Only a path that the owner has written goes into a command.
    """
    for mount in task.template.mounts:
        written = (mount.driver_options.get("device") or mount.source).rstrip("/")
        literal_parts = re.split(r"\{\{.*?\}\}", written)  # between templates
        pattern = r"\w[\w.-]*".join(map(re.escape, literal_parts))
        if source.startswith("/") and re.fullmatch(pattern, source.rstrip("/")):
            return mount.target
    return None


def _is_data_directory(source: str, target: str) -> bool:
    """Guess from the names whether an empty directory can stand in for a missing source."""
    if source.startswith(_PROVIDED_BY_SYSTEM):
        return False
    if _FILE_NAME.search(source) or _FILE_NAME.search(target):
        return False
    suffix = PurePosixPath(source).suffix
    return suffix in ("", ".d") or suffix != PurePosixPath(target).suffix
