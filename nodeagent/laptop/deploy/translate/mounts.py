"""Translates what a service has in its file system: mounts, configs and secrets."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from operator import itemgetter

from nodeagent.laptop.deploy.specs import FileSpec
from nodeagent.laptop.deploy.translate import files, local_paths
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.machine.model import JsonObject

SHARED_MEMORY = "/dev/shm"
_PROPAGATIONS = ("rprivate", "private", "rshared", "shared", "rslave", "slave")
_RECURSIVE_MODES = ("enabled", "disabled", "writable", "readonly")
_VOLUME_NAME = re.compile(r"[A-Za-z0-9][\w.-]+", re.ASCII)  # moby, daemon/names/names.go
#: Options that a tmpfs has anyway, or that only save the writing of access times.
_TMPFS_DEFAULTS = (
    *("", "rw", "noexec", "nosuid", "nodev", "defaults", "async", "uid=0", "gid=0"),
    *("private", "rprivate", "relatime", "noatime", "nodiratime"),
)


def file_system(service: Entry) -> tuple[JsonObject, list[FileSpec]]:
    """Return these fields of the container's spec, and the files that replace bind mounts."""
    references = {kind: list(files.references(service, kind)) for kind in files.KINDS}
    mounts, local_files = [], []
    for mount in service["volumes"]:
        target = mount["target"]
        if target.is_reported:
            continue
        if not (target.value or "").startswith("/"):
            mount.refuse("the target of a mount must be an absolute path")
        elif not local_paths.is_local(mount):
            mounts.append((mount, _mount(mount)))
        elif replacement := local_paths.as_file(mount):
            file, reference = replacement
            local_files.append(file)
            references[file.kind].append((mount, reference))

    mounts += _tmpfs_mounts(service)
    _check_targets((entry, spec["Target"]) for entry, spec in mounts)
    specs = {spec["Target"]: spec for _, spec in mounts}
    if size := service["shm_size"].number():
        options = {"SizeBytes": size, "Mode": 0o1777}
        shared = {"Type": "tmpfs", "Target": SHARED_MEMORY, "TmpfsOptions": options}
        specs.setdefault(SHARED_MEMORY, shared)  # as in Compose, a mount there takes precedence
    result = fields(Mounts=list(specs.values()))
    for kind, pairs in references.items():
        _check_targets((entry, spec["File"]["Name"]) for entry, spec in pairs)
        by_name = sorted((spec for _, spec in pairs), key=itemgetter(f"{kind.title()}Name"))
        result |= fields(**{f"{kind.title()}s": by_name})
    return result, local_files


def required_paths(service: Entry) -> tuple[str, ...]:
    """Return the nodes' paths that a service mounts with `create_host_path: false`."""
    paths = []
    for mount in service["volumes"]:
        is_on_node = mount["type"].value == "bind" and not local_paths.is_local(mount)
        if is_on_node and mount["source"] and mount["bind"]["create_host_path"].value is False:
            paths.append(mount["source"].value)
    return tuple(paths)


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
    if volume is None:
        return {}
    name, subpath = volume.scoped_name, own["subpath"].value
    is_local = volume["driver"].value in (None, "local") and not volume["external"]
    if is_local and not _VOLUME_NAME.fullmatch(name) and "{{" not in name:
        hint = "use two or more letters, digits, -, _ or ., and begin with a letter or a digit"
        volume.refuse(f"the Engine does not accept the name {name}", hint)
    if option := mount.project.local_devices.get(volume.key):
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
