"""Translates configs and secrets, and the services' references to them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from nodeagent.laptop.deploy.specs import FileKind, FileSpec
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.machine.model import JsonObject

KINDS: tuple[FileKind, ...] = ("config", "secret")
DEFAULT_MODE = 0o444
# swarmkit, manager/controlapi/{common,config}.go and api/validation/secrets.go
MAX_NAME_LENGTH = 64
MAX_BYTES = {"config": 1000 * 1024 - 1, "secret": 500 * 1024 - 1}
_SOURCES = ("file", "content", "environment", "external")
_NAME = re.compile(r"[A-Za-z0-9]([\w.-]*[A-Za-z0-9])?", re.ASCII)


def references(service: Entry, kind: FileKind) -> Iterator[tuple[Entry, JsonObject]]:
    """Yield each item of a service's `configs` or `secrets`, with its spec."""
    for item in service[f"{kind}s"]:
        source = item["source"].value
        if not source:
            if not item["source"].is_reported:
                item.refuse(f"a {kind} has no source")
            continue
        file = item.resource(f"{kind}s", source)
        if file is None:
            continue
        # The model has the full default path, but Docker's client sends only the name.
        target = item["target"].value if item["target"].is_written else None
        for owner in (item["uid"], item["gid"]):
            if owner and not re.fullmatch(r"[0-9]+", owner.value):
                owner.refuse(f"{owner.label} must be a number")
        mode = int(item["mode"].value, 8) if item["mode"].is_set else DEFAULT_MODE
        spec = reference(kind, file.scoped_name, target or source, mode)
        spec["File"] |= fields(UID=item["uid"].value, GID=item["gid"].value)
        yield item, spec


def reference(kind: FileKind, name: str, target: str, mode: int) -> JsonObject:
    file = {"Name": target, "UID": "0", "GID": "0", "Mode": mode}
    return {"File": file, f"{kind.title()}Name": name}


def file_specs(root: Entry, kind: FileKind, used: Collection[str]) -> Iterator[FileSpec]:
    """Yield the top-level configs or secrets. `used` has the names that the services refer to."""
    for file in root[f"{kind}s"]:
        name, content = file.scoped_name, root.project.contents.get((f"{kind}s", file.key))
        if file["external"]:
            if name in used:
                yield FileSpec(kind, file.key, file.place, name, None)
        elif content is not None or file["driver"]:
            is_versioned = content is not None and not file["name"]
            _check(file, kind, content, is_versioned=is_versioned)
            spec = _spec(file)
            yield FileSpec(kind, file.key, file.place, name, spec, content or b"", is_versioned)
        elif not any(file[key] or file[key].is_reported for key in _SOURCES):
            file.refuse("has no content", "add file, content, environment or `external: true`")


def _spec(file: Entry) -> JsonObject:
    driver = fields(Name=file["driver"].value, Options=file["driver_opts"].value or None)
    return fields(
        Name=file.scoped_name,
        Labels=file["labels"].stack_labels(),
        Driver=driver if file["driver"] else None,
        Templating=fields(Name=file["template_driver"].value) or None,
    )


def _check(file: Entry, kind: FileKind, content: bytes | None, *, is_versioned: bool) -> None:
    name = file.scoped_name
    stored = f"{name[: MAX_NAME_LENGTH - 1]}0" if is_versioned else name  # a digest ends the name
    if len(stored) > MAX_NAME_LENGTH or not _NAME.fullmatch(stored):
        hint = f"use up to {MAX_NAME_LENGTH} letters and digits, with -, _ or . between them"
        file.refuse(f"a Swarm does not accept the name {name}", hint)
    if content is None:
        return
    if file["driver"]:
        file["driver"].refuse("has both a driver and content", "remove one of them")
    elif not content:
        file.refuse(f"is empty, and a Swarm cannot store an empty {kind}", "give it content")
    elif len(content) > MAX_BYTES[kind]:
        message = f"is too large: a {kind} must be smaller than {(MAX_BYTES[kind] + 1) // 1024} KiB"
        file.refuse(message, "copy the file into the image")
