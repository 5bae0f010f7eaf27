"""Explains failures that concern a task's bind mounts, volumes, secrets and configs."""

from __future__ import annotations

import posixpath
import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import PurePosixPath
from typing import NamedTuple

from nodeagent.agent.features.service_failures.records import (
    FULL_PERCENT,
    LocalVolume,
    MountSource,
    excerpt,
    options_text,
    printable,
)
from nodeagent.core import error_texts
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.services.failures import Explanation
from nodeagent.diagnose.services.logs import trouble_in_log
from nodeagent.diagnose.services.task_context import DIAGNOSE, KnownError, TaskContext
from nodeagent.machine.image_store.references import directory_digest
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import FileReference, Mount
from nodeagent.shared.fixes import loses_data

# -- Mount errors
#
# The wordings are those of moby daemon/cluster/executor/container/validate.go, daemon/volume/,
# daemon/container_operations_unix.go and daemon/oci_linux.go, and of runc's rootfs_linux.go.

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
    if target is not None and directory_digest(source):
        return task.explanation(
            "cluster-directory-missing",
            f"the project's directory for {printable(target)} is not unpacked on {task.node}",
            "the node's agent fetches it from a server, so do not create it; if `nodeagent status` "
            f"says that no server has it, deploy {task.stack} again",
            look=[DIAGNOSE],
        )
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
    # There is no fix: nothing here can tell a new service from one whose data is elsewhere.
    return task.explanation(
        "bind-source-missing",
        cause,
        "the Swarm neither creates nor copies it: if the data is on another node, add a constraint "
        "for that node; if it is on your computer or an unmounted disk, copy it or mount the disk",
        "only if the service should start without data, create an empty directory on the node "
        f"where it should run: {shell_command('mkdir', '-p', source)}",
    )


def _target_of(task: TaskContext, source: str) -> str | None:
    """Return where the spec mounts this path; None if it does not.

    The error comes from the node and is not trusted, so only a path from the spec is advised.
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


# -- Details for other failures


_MISSING = ("program-not-found", "program-library-missing", "log-file-missing")
_DENIED = ("log-permission-denied", "program-not-executable")
_NO_SPACE = ("log-no-space", "node-limit-space")
_UNEXPLAINED = ("exit-code", "exit-zero", "health-check-failed", "health-not-ready")
_PROGRAM = re.compile(r'exec: "([^\s"]*/[^\s"]*)')  # runc; without a slash it is looked up in PATH
_NUMERIC_USER = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")


def with_file_details(task: TaskContext, found: Explanation) -> Explanation:
    """Return the explanation with the details that fit its kind."""
    if found.kind not in (*_MISSING, *_DENIED, *_NO_SPACE, *_UNEXPLAINED, "mount-wrong-type"):
        return found
    path = _path_in_question(task, found.kind)
    reasons = list(_reasons_in_mounts(task, found.kind, path))
    evidence = [volume.describe(task.node) for volume in _outdated_volumes(task)]
    if found.kind in _DENIED and not path:
        evidence += [_describe_source(task, each) for each in task.report.sources]
    if found.kind in _UNEXPLAINED:
        evidence += [_describe_space(task, each) for each in _full_sources(task)]
    for file in _secrets_and_configs(task):
        if found.kind in _DENIED and file.path == path:
            reasons = [_describe_file(task, file)]
            found = _with_new_owner(task, found, file)
        elif found.kind in (*_DENIED, *_UNEXPLAINED) and _is_unreadable(task, file):
            evidence.append(_describe_file(task, file))
    return replace(
        found,
        cause=": ".join([found.cause, *map(printable, reasons[:1])]),
        evidence=(*map(printable, (*reasons[1:], *evidence)), *found.evidence),
    )


def _reasons_in_mounts(task: TaskContext, kind: str, path: str) -> Iterator[str]:
    mount = mount_with(task, path)
    sources = [each for each in task.report.sources if mount and each.source == mount.source]
    if kind == "mount-wrong-type":
        named = [each for each in task.report.sources if f'"{each.path}"' in task.error]
        yield from (_describe_source(task, each) for each in named)
    elif kind in _MISSING and mount:
        yield _describe_hiding(mount, path, sources)
    elif kind in _DENIED:
        yield from (_describe_source(task, each) + _and_user(task) for each in sources)
    elif kind in _NO_SPACE:
        yield from (_describe_space(task, each) for each in sources or _full_sources(task))


def mount_with(task: TaskContext, path: str) -> Mount:
    """Return the innermost mount in which a path lies; an empty one if there is none."""
    by_target = {mount.target: mount for mount in task.template.mounts if mount.target}
    return by_target.get(innermost_target(path, by_target), Mount())


def innermost_target(path: str, targets: Iterable[str]) -> str:
    """Return the longest of the mounts' targets that is the path or has it in it; "" for none."""
    return max(filter(PurePosixPath(path).is_relative_to, targets), key=len, default="")


def _path_in_question(task: TaskContext, kind: str) -> str:
    """Return the absolute path in the container that the error or the log names; "" if none."""
    directory = task.report.working_directory or task.template.working_directory or "/"
    if kind == "program-library-missing":
        return directory
    program = _PROGRAM.search(task.error)
    trouble = trouble_in_log(task.log_lines)
    path = program[1] if program else trouble.subject if trouble else ""
    return posixpath.normpath(posixpath.join(directory, path)) if "/" in path else ""


def _describe_hiding(mount: Mount, path: str, sources: list[MountSource]) -> str:
    source = f"the {mount.kind} mount {mount.source or 'without a name'}"
    if path == mount.target and any(stat.S_ISDIR(each.status.mode) for each in sources):
        source += ", a directory,"
    return f"{source} hides what the image has at {mount.target}"


def _describe_source(task: TaskContext, source: MountSource) -> str:
    status = source.status
    kind = "socket" if stat.S_ISSOCK(status.mode) else "file"
    if stat.S_ISDIR(status.mode):
        kind = "directory"
    return (
        f"{source.path} on {task.node} is a {kind} with owner {status.uid}:{status.gid} and mode "
        f"{stat.S_IMODE(status.mode):04o}"
    )


def _full_sources(task: TaskContext) -> list[MountSource]:
    writable = [mount.source for mount in task.template.mounts if not mount.is_read_only]
    return [each for each in task.report.sources if each.source in writable and each.is_full]


def _describe_space(task: TaskContext, source: MountSource) -> str:
    status = source.status
    text = f"the file system of {source.path} on {task.node} is {status.used_space_percent}% full"
    if status.used_inodes_percent >= FULL_PERCENT:
        text += f", and {status.used_inodes_percent}% of its inodes are used"
    return text


def _and_user(task: TaskContext) -> str:
    return f", and the program runs as user {task.user}" if task.user else ""


def _secrets_and_configs(task: TaskContext) -> list[FileReference]:
    return [each for each in (*task.template.secrets, *task.template.configs) if each.target]


def _is_unreadable(task: TaskContext, file: FileReference) -> bool:
    """Whether that is certain: only the image knows the ids of a name, and a user's own group."""
    user = _NUMERIC_USER.fullmatch(task.user)
    if not user or int(user[1]) == 0 or user[1] == file.uid or file.mode & stat.S_IROTH:
        return False
    may_be_in_group = not user[2] or file.gid in (user[2], *task.template.groups)
    return not (file.mode & stat.S_IRGRP and may_be_in_group)


def _describe_file(task: TaskContext, file: FileReference) -> str:
    text = f"the {file.kind} {file.name} has owner {file.uid}:{file.gid} and mode {file.mode:04o}"
    if _is_unreadable(task, file):
        return f"{text}, so the program's user {task.user} cannot read it"
    return text + _and_user(task)


def _with_new_owner(task: TaskContext, found: Explanation, file: FileReference) -> Explanation:
    """Add the fix that gives a secret or config to the program's user, unless there is one."""
    uses = [each for each in _secrets_and_configs(task) if each.name == file.name]
    # --secret-rm removes every use of a secret, and --secret-add takes a line of CSV.
    is_expressible = len(uses) == 1 and re.fullmatch(r"[\w./-]+", file.name + file.target)
    if found.fix or not is_expressible or not _is_unreadable(task, file):
        return found
    options = (
        f"source={file.name},target={file.target},uid={task.user.partition(':')[0]},"
        f"gid={file.gid},mode=0{file.mode | stat.S_IRUSR:o}"
    )
    remedy = task.update(f"--{file.kind}-rm", file.name, f"--{file.kind}-add", options)
    if remedy is None:
        return found
    return replace(found, fix=remedy.fix, evidence=(*found.evidence, *remedy.notes))


# -- Volumes with outdated options
#
# The Engine ignores the options of a mount whose volume exists (moby
# daemon/volume/service/store.go).


class OutdatedVolume(NamedTuple):
    """A node's volume, and the options that the service's spec has for it now."""

    local: LocalVolume
    wanted: JsonObject

    def describe(self, node: str) -> str:
        return (
            f"{node} keeps the volume {self.local.name} as it was first made, with "
            f"{self.local.options or 'no options'}, and ignores the service's "
            f"{options_text(self.wanted)}"
        )


def _outdated_volumes(task: TaskContext) -> Iterator[OutdatedVolume]:
    """Yield the volumes that differ. A mount without options takes any volume of its name."""
    by_name = {volume.name: volume for volume in task.report.volumes}
    for mount in task.service.template.mounts:
        local = by_name.get(mount.source)
        text = options_text(mount.driver_options)
        if local and text and "{{" not in text and text != local.options:
            yield OutdatedVolume(local, mount.driver_options)


def explain_outdated_volume(task: TaskContext) -> Explanation | None:
    """Return that the volume which the task's error names is outdated; None if it is not."""
    named = [each for each in _outdated_volumes(task) if f"/{each.local.name}/_data" in task.error]
    if not named:
        return None
    volume = named[0]
    remedy = None
    advice = "removing the volume may lose data: give the service's volume a new name instead"
    if volume.local.has_device and volume.wanted.get("device"):
        name = volume.local.name
        users = shell_command(
            "docker", "ps", "-aq", "-f", f"volume={name}", "-f", task.container_filter
        )
        ended = f"{users} -f status=created -f status=exited"
        # On any other node, a volume of this name may have data of its own.
        inspect = shell_command("docker", "volume", "inspect", "-f", "{{json .Options}}", name)
        has_device = f"{inspect} | grep -q '\"device\":'"
        is_here = f"[ \"$(docker info -f '{{{{.Name}}}}')\" = {shell_command(task.node)} ]"
        # The Swarm may create the next container between the two commands.
        remove = (
            f"{is_here} && {has_device} && "
            f"for attempt in 1 2 3 4 5; do {ended} | xargs -r docker rm; "
            f"{shell_command('docker', 'volume', 'rm', '-f', name)} && break; done"
        )
        remedy = task.repair_node(loses_data(remove))
        advice = "the volume only refers to its device or share, so removing it loses no data"
    return task.explanation(
        "volume-outdated", volume.describe(task.node), task.quoted_error, advice, remedy=remedy
    )
