"""Translates what a service has in its file system: mounts, configs and secrets."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from nodeagent.laptop.deploy.specs import FileKind, FileSpec, LocalVolume
from nodeagent.laptop.deploy.translate import files, local_paths
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.laptop.deploy.translate.local_directories import LocalDirectories
from nodeagent.laptop.deploy.translate.local_paths import Kind, LocalPath
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import FileReference

SHARED_MEMORY = "/dev/shm"
_PROPAGATIONS = ("rprivate", "private", "rshared", "shared", "rslave", "slave")
_RECURSIVE_MODES = ("enabled", "disabled", "writable", "readonly")
_VOLUME_NAME = re.compile(r"[A-Za-z0-9][\w.-]+", re.ASCII)  # moby, daemon/names/names.go
#: Options that a tmpfs has anyway, or that only save the writing of access times.
_TMPFS_DEFAULTS = (
    *("", "rw", "noexec", "nosuid", "nodev", "defaults", "async", "uid=0", "gid=0"),
    *("private", "rprivate", "relatime", "noatime", "nodiratime"),
)


@dataclass
class FileSystem:
    """What a service mounts."""

    fields: JsonObject = field(default_factory=dict)  # of the container's spec
    files: list[FileSpec] = field(default_factory=list)  # that replace bind mounts
    volumes: list[LocalVolume] = field(default_factory=list)  # likewise


def file_system(service: Entry, directories: LocalDirectories) -> FileSystem:
    references = {kind: list(files.references(service, kind)) for kind in files.KINDS}
    result, mounts, released, replacements = FileSystem(), [], [], []
    for mount in filter(_has_target, service["volumes"]):
        local = local_paths.local_path(mount) if local_paths.is_local(mount) else None
        if local is None:
            mounts.append((mount, _mount(mount)))
        elif local.kind is Kind.DIRECTORY and directories.is_volume(local):
            if volume := directories.as_volume(mount, local):
                result.volumes.append(volume)
                mounts.append((mount, _local_volume_mount(mount, volume)))
        elif local.kind is Kind.DIRECTORY or local_paths.is_packed_file(mount, local):
            released.append((mount, local))
        elif replacement := local_paths.as_file(mount, local):
            replacements.append((mount, replacement))
    mounts += _tmpfs_mounts(service)
    _note_listed_files(mounts, [mount for mount, _ in replacements])

    targets = _targets(mounts, released)
    targets |= {mount["target"].value: True for mount, _ in replacements}
    targets |= {FileReference(it).path: True for own in references.values() for _, it in own}
    for mount, local in released:
        if packed := directories.as_release(mount, local, targets):
            mounts.append((mount, packed[0]))
            replacements += [(mount, secret) for secret in packed[1]]
    for mount, (file, reference) in replacements:
        result.files.append(file)
        references[file.kind].append((mount, reference))

    result.fields = fields(Mounts=_mount_specs(service, mounts)) | _file_fields(references)
    return result


def required_paths(service: Entry) -> tuple[str, ...]:
    """Return the nodes' paths that a service mounts with `create_host_path: false`."""
    paths = []
    for mount in service["volumes"]:
        is_on_node = mount["type"].value == "bind" and not local_paths.is_local(mount)
        if is_on_node and mount["source"] and mount["bind"]["create_host_path"].value is False:
            paths.append(mount["source"].value)
    return tuple(paths)


def _has_target(mount: Entry) -> bool:
    target = mount["target"]
    is_absolute = (target.value or "").startswith("/")
    if not (is_absolute or target.is_reported):
        mount.refuse("the target of a mount must be an absolute path")
    return is_absolute


def _targets(
    mounts: Sequence[tuple[Entry, JsonObject]], released: Sequence[tuple[Entry, LocalPath]]
) -> dict[str, bool | None]:
    """Return each target with whether it is a file. Only the nodes know that of their paths."""
    targets = {spec["Target"]: None if spec.get("Type") == "bind" else False for _, spec in mounts}
    return targets | {it["target"].value: local.kind is Kind.ODD_FILE for it, local in released}


def _file_fields(references: Mapping[FileKind, Sequence[tuple[Entry, JsonObject]]]) -> JsonObject:
    result: JsonObject = {}
    for kind, pairs in references.items():
        _check_targets((entry, spec["File"]["Name"]) for entry, spec in pairs)
        by_name = sorted((spec for _, spec in pairs), key=itemgetter(f"{kind.title()}Name"))
        result |= fields(**{f"{kind.title()}s": by_name})
    return result


def _mount_specs(service: Entry, mounts: Sequence[tuple[Entry, JsonObject]]) -> list[JsonObject]:
    _check_targets((entry, spec["Target"]) for entry, spec in mounts)
    specs = {spec["Target"]: spec for _, spec in mounts}
    if size := service["shm_size"].number():
        options = {"SizeBytes": size, "Mode": 0o1777}
        shared = {"Type": "tmpfs", "Target": SHARED_MEMORY, "TmpfsOptions": options}
        specs.setdefault(SHARED_MEMORY, shared)  # as in Compose, a mount there takes precedence
    return list(specs.values())


def _note_listed_files(mounts: Sequence[tuple[Entry, JsonObject]], listed: Sequence[Entry]) -> None:
    """Up to 0.7.0, `--print-fixes` replaced a directory with a tmpfs and a mount for each file."""
    for entry, spec in mounts:
        is_replacement = spec.get("Type") == "tmpfs" and spec.get("ReadOnly")
        prefix = f"{spec['Target']}/"
        if is_replacement and any(each["target"].value.startswith(prefix) for each in listed):
            entry.findings.notes.append(
                f"Warning: {entry.place.file} lists the files of {spec['Target']}, so new ones are "
                "not deployed. Remove those mounts and the tmpfs, and mount the directory with :ro."
            )


def _check_targets(targets: Iterable[tuple[Entry, str]]) -> None:
    seen = set()
    for entry, target in targets:
        if target in seen:
            entry.refuse(f"{target} is mounted twice", "remove one, or change its target")
        seen.add(target)


def _mount(mount: Entry) -> JsonObject:
    kind = mount["type"].choice(("volume", "bind", "tmpfs", "cluster"))
    source = mount["source"].value
    spec = fields(Type=kind, Source=source, Target=mount["target"].value)
    spec |= fields(ReadOnly=mount["read_only"].value or None)
    if kind == "volume":
        return spec | _volume_fields(mount)
    if kind == "bind":
        return spec | _bind_fields(mount)
    if kind == "tmpfs":
        if source:
            mount.refuse("a tmpfs cannot have a source", "remove source")
        size, mode = mount["tmpfs"]["size"].number(), mount["tmpfs"]["mode"].number(most=0o7777)
        options = fields(SizeBytes=size or None, Mode=mode or None)
        return spec | fields(TmpfsOptions=options if mount["tmpfs"].is_set else None)
    if kind == "cluster" and not (source or "").startswith("group:"):
        volume = mount.resource("volumes", source or "")
        spec["Source"] = "" if volume is None else volume.scoped_name
    return spec


def _volume_fields(mount: Entry) -> JsonObject:
    own = mount["volume"]
    if not mount["source"]:
        if own["subpath"]:
            own["subpath"].refuse("an anonymous volume cannot have a subpath", "remove subpath")
        options = fields(NoCopy=own["nocopy"].value or None, Labels=own["labels"].value or None)
        return fields(VolumeOptions=options or None)
    volume = mount.resource("volumes", mount["source"].value)
    return {} if volume is None else _named_volume_fields(own, volume)


def _local_volume_mount(mount: Entry, volume: LocalVolume) -> JsonObject:
    """It equals the mount in an override file, so that removing that file restarts nothing."""
    spec = fields(Type="volume", Target=volume.target, ReadOnly=volume.is_read_only or None)
    return spec | _named_volume_fields(mount["volume"], mount.root["volumes"][volume.key])


def _named_volume_fields(own: Entry, volume: Entry) -> JsonObject:
    name, subpath = volume.scoped_name, own["subpath"].value
    is_local = volume["driver"].value in (None, "local") and not volume["external"]
    if is_local and not _VOLUME_NAME.fullmatch(name) and "{{" not in name:
        hint = "use two or more letters, digits, -, _ or ., and begin with a letter or a digit"
        volume.refuse(f"the Engine does not accept the name {name}", hint)
    if option := volume.project.local_devices.get(volume.key):
        message = f"driver_opts.{option} has a path on this computer, which the nodes do not have"
        hint = "write a path on the nodes in full, such as /srv/data; or remove driver_opts"
        volume["driver_opts"][option].refuse(message, hint)
    if subpath and posixpath.normpath(subpath).split("/")[0] in ("", ".."):
        own["subpath"].refuse("subpath must be a relative path inside the volume")
    options = fields(NoCopy=own["nocopy"].value or None, Subpath=subpath)
    if not volume["external"]:
        driver = fields(Name=volume["driver"].value, Options=volume["driver_opts"].value or None)
        labels = (own["labels"].value or {}) | volume["labels"].stack_labels()
        options |= fields(Labels=labels, DriverConfig=driver or None)
    return {"Source": name, "VolumeOptions": options}


def _bind_fields(mount: Entry) -> JsonObject:
    source, recursive = mount["source"], mount["bind"]["recursive"]
    if not (source.value or "").startswith("/") and not source.is_reported:
        mount.refuse("the source of a bind mount must be an absolute path on the nodes")
    if recursive.choice(_RECURSIVE_MODES) in ("writable", "readonly"):
        hint = "remove it, and give each file system below the path a mount of its own"
        recursive.refuse(f"a Swarm cannot apply `recursive: {recursive.value}`", hint)
    options = fields(
        Propagation=mount["bind"]["propagation"].choice(_PROPAGATIONS),
        NonRecursive=recursive.value == "disabled" or None,
    )
    return fields(BindOptions=options or None)


def _tmpfs_mounts(service: Entry) -> Iterable[tuple[Entry, JsonObject]]:
    """As with Compose, they are noexec, nosuid and nodev (moby, daemon/oci_linux.go)."""
    mounts = {}
    for entry in service["tmpfs"]:
        target, _, options = entry.value.partition(":")
        if target.startswith("/"):
            target = posixpath.normpath(target)
            mounts[target] = entry, _tmpfs_mount(entry, target, options.split(","))
        else:
            entry.refuse("the path of a tmpfs must be absolute", "begin it with /")
    return mounts.values()


def _tmpfs_mount(entry: Entry, target: str, written_options: list[str]) -> JsonObject:
    options: JsonObject = {}
    for option in written_options:
        if size := re.fullmatch(r"size=([0-9]{1,15})([kmg]?)b?", option.lower()):
            options["SizeBytes"] = int(size[1]) * 1024 ** " kmg".index(size[2] or " ")
        elif mode := re.fullmatch(r"mode=0*([0-7]{1,4})", option):
            options["Mode"] = int(mode[1], 8)
        elif option == "exec":
            options["Options"] = [["exec"]]
        elif option not in (*_TMPFS_DEFAULTS, "ro"):
            name = option.partition("=")[0]
            hint = "remove it"
            if name in ("uid", "gid"):
                hint = (
                    "root owns a tmpfs: remove it, and write mode=1777 so that any user can write"
                )
            elif name == "size":
                hint = "write a size such as size=64m"
            entry.refuse(f"a Swarm cannot apply the option {name} of tmpfs {target}", hint)
    is_read_only = "ro" in written_options or None
    return fields(Type="tmpfs", Target=target, ReadOnly=is_read_only, TmpfsOptions=options or None)
