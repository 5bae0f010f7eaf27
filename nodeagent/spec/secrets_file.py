"""Reads and writes `secrets.json`.

People copy that file by hand, so the errors say exactly what is wrong, but never show a value.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from nodeagent.core import file_limits, paths
from nodeagent.core.errors import HostError, Problem, Secret, SpecError
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Files, Pki
from nodeagent.machine.terminal.input_file import (
    STANDARD_INPUT,
    decode,
    display_name,
    is_zero_filled,
)
from nodeagent.spec import document
from nodeagent.spec.cluster_secrets import (
    PURPOSES,
    Secrets,
    SeedsByPurpose,
    ServerSecrets,
    WorkerSecrets,
)
from nodeagent.spec.spec import Role


def dump(secrets: Secrets) -> Secret:
    """Return the file's text, which `parse` reads back to the same secrets."""
    data: JsonObject = {}
    if isinstance(secrets, WorkerSecrets):
        data["gossip_key"] = secrets.gossip_key.reveal()
        data["enrolment"] = secrets.enrolment.reveal()
        data["generation"] = secrets.generation
        data["certificate"] = secrets.certificate.reveal()
    else:
        data["cluster_key"] = secrets.cluster_key.reveal()
        rotated = {}
        for purpose, seeds in secrets.rotated.items():
            rotated[purpose] = [seed.reveal() for seed in seeds]
        if rotated:
            data["rotated"] = rotated
        if secrets.rotating:
            data["rotating"] = secrets.rotating
            data["phase"] = secrets.phase
    data["authorities"] = list(secrets.authorities)
    data["serial"] = secrets.serial
    text = json.dumps(data, indent=1)
    return Secret(text + "\n")


def has_cluster_key(text: str) -> bool:
    """Whether a file's text contains the cluster key; this works even if the file is damaged."""
    return '"cluster_key"' in text


def load(file: Path, role: Role, files: Files, pki: Pki) -> Secrets:
    """Read a file with the secrets of a server or a worker; `-` is standard input.

    Raises SpecError if it is missing, accessible to other users, or invalid.
    """
    if file == STANDARD_INPUT:
        try:
            text = document.read_bytes(file, file_limits.JSON_FILE).decode(
                "utf-8", "surrogateescape"
            )
        except document.LimitError as error:
            raise error.in_file(display_name(file)) from None
        return parse(text, display_name(file), role, pki)
    if files.is_private(file):
        text = files.read(file) or ""
        return parse(text, str(file), role, pki)

    if files.exists(file):
        message = "others can read or change it; it must be a file of yours or root's with mode 600"
        hint = f"chmod 600 {file}"
        if file == paths.SECRETS:
            hint += f"; chown root {file}"
    else:
        message = "there is no such file"
        hint = (
            "nodeagent secrets new creates it for a new cluster; each server of a running one "
            f"has it, as {paths.SECRETS}"
        )
        if file == paths.SECRETS:
            hint = _COPY_HINTS[role]
    problem = Problem(str(file), None, "", message, hint)
    raise SpecError((problem,))


# New keys would not match a running cluster, so these hints do not suggest `nodeagent secrets new`.
_COPY_HINTS: Mapping[Role, str] = {
    "server": f"copy it again, from where you keep it or from {paths.SECRETS} of another server",
    "worker": (
        f"copy it again, from {paths.SECRETS} of another worker or from new user-data for workers"
    ),
}


def parse(text: str, file: str, role: Role, pki: Pki) -> Secrets:
    """Read the secrets of a server or a worker from a text, as Files.read returns it.

    Raises SpecError, which names what is wrong and never a value. `file` is the name that the error
    gives the text.
    """
    line = None
    path = ""
    hint = _COPY_HINTS[role]
    try:
        data = _parse_object(text, role)
        secrets = _read_server_secrets(data) if role == "server" else _read_worker_secrets(data)
        _check_certificates(secrets, pki)
        return secrets
    except json.JSONDecodeError as error:
        line = error.lineno
        message = f"is not JSON: {error.msg}"
    except _InvalidSecrets as invalid:
        path = invalid.path
        message = invalid.message
        hint = invalid.hint or hint
    except document.LimitError as error:
        message = f"has {error.excess}"
    except ValueError as error:
        message = f"holds {error}"
    problem = Problem(file, line, path, message, hint)
    # `from None`, or a traceback would show the text that was being read.
    raise SpecError((problem,)) from None


class _InvalidSecrets(Exception):
    """One problem in the text; `path` names the key, and is "" for the text as a whole."""

    def __init__(self, path: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.path = path
        self.message = message
        self.hint = hint


def _parse_object(text: str, role: Role) -> JsonObject:
    """Return the text's JSON object; raises _InvalidSecrets, also if it is for another role."""
    try:
        data = text.encode("utf-8", "surrogateescape")  # the file's bytes
        if not data.strip():
            raise _InvalidSecrets("", "is empty")
        if is_zero_filled(data):
            raise _InvalidSecrets("", "holds only zero bytes, as a file may after a power cut")
        content = document.load_json(decode(data), file_limits.JSON_FILE)
    except UnicodeError:
        raise _InvalidSecrets("", "is not text in UTF-8 or UTF-16") from None
    if not isinstance(content, dict):
        raise _InvalidSecrets("", "holds no JSON object")
    if role == "worker" and ("cluster_key" in content or "rotated" in content):
        raise _InvalidSecrets(
            "cluster_key",
            "is the cluster's key, which no worker may have",
            "give this machine what `nodeagent user-data --role worker` writes",
        )
    if role == "server" and "cluster_key" not in content and "gossip_key" in content:
        raise _InvalidSecrets("", "holds a worker's secrets", "a server needs the cluster key")
    return content


def _read_server_secrets(data: JsonObject) -> ServerSecrets:
    """Raises _InvalidSecrets, also if a purpose has two seeds and is not being rotated."""
    _check_names(data, ServerSecrets)
    rotated = data.get("rotated", {})
    if not isinstance(rotated, dict) or set(rotated) - set(PURPOSES):
        raise _InvalidSecrets(
            "rotated", f"is not a mapping of {', '.join(PURPOSES)} to lists of keys"
        )
    secrets = ServerSecrets(
        cluster_key=_read_key("cluster_key", data.get("cluster_key")),
        authorities=_read_strings(data, "authorities"),
        rotated=_read_rotated_seeds(rotated),
        serial=_read_serial(data),
        rotating=_read_string(data, "rotating", ""),
        phase=_read_string(data, "phase", ""),
    )
    with_two_seeds = []
    for purpose in PURPOSES:
        if len(secrets.seeds(purpose)) == 2:
            with_two_seeds.append(purpose)
    expected: list[str] = []
    phases = [""]
    if secrets.rotating:
        expected = [secrets.rotating]
        phases = ["spread", "switched"]
    if with_two_seeds != expected or secrets.phase not in phases:
        raise _InvalidSecrets("rotated", "does not fit rotating and phase")
    return secrets


def _read_rotated_seeds(values_by_purpose: JsonObject) -> SeedsByPurpose:
    """Return the seeds of the purposes that have been rotated; raises _InvalidSecrets."""
    seeds_by_purpose = {}
    for purpose, values in values_by_purpose.items():
        path = f"rotated.{purpose}"
        seeds = [_read_key(path, value) for value in _read_one_or_two(path, values)]
        seeds_by_purpose[purpose] = tuple(seeds)
    return seeds_by_purpose


def _read_worker_secrets(data: JsonObject) -> WorkerSecrets:
    """Raises _InvalidSecrets. Only the serial may be missing: `for_workers` omits nothing."""
    _check_names(data, WorkerSecrets)
    return WorkerSecrets(
        gossip_key=_read_key("gossip_key", data.get("gossip_key")),
        authorities=_read_strings(data, "authorities"),
        certificate=Secret(_read_string(data, "certificate")),
        enrolment=Secret(_read_string(data, "enrolment")),
        generation=_read_string(data, "generation"),
        serial=_read_serial(data),
    )


def _check_certificates(secrets: Secrets, pki: Pki) -> None:
    """Raise _InvalidSecrets if a certificate is damaged or does not match the other secrets."""
    for authority in secrets.authorities:
        _check_readable("authorities", authority, pki)
    if isinstance(secrets, ServerSecrets):
        seeds = secrets.seeds("ca")
        is_complete = len(seeds) == len(secrets.authorities)
        are_ours = all(map(pki.matches, seeds, secrets.authorities))
        if not is_complete or not are_ours:
            raise _InvalidSecrets("authorities", "do not belong to this cluster key")
        return
    certificate = secrets.certificate.reveal()
    _check_readable("certificate", certificate, pki)
    for authority in secrets.authorities:
        if pki.is_signed(certificate, authority):
            return
    raise _InvalidSecrets("certificate", "is not signed by one of authorities")


def _check_readable(path: str, certificate: str, pki: Pki) -> None:
    try:
        pki.certificates(certificate)
    except HostError as error:
        raise _InvalidSecrets(path, f"cannot be read: {error.cause}") from None


def _check_names(data: JsonObject, cls: type) -> None:
    """Raise _InvalidSecrets for a name that is not a field of `cls`, such as a misspelt one."""
    known_names = {field.name for field in dataclasses.fields(cls)}
    for name in data:
        if name in known_names:
            continue
        # Any other name may be a misplaced secret, and is not shown.
        is_shown = re.fullmatch(r"\w{1,40}", name)
        raise _InvalidSecrets(name if is_shown else "", "unknown key")


def _read_key(path: str, value: Any) -> Secret:
    if value is None:
        raise _InvalidSecrets(path, "is missing")
    key = b""
    if isinstance(value, str):
        with contextlib.suppress(ValueError):
            key = base64.b64decode(value, validate=True)
    if len(key) != 32:
        raise _InvalidSecrets(path, "is not 32 bytes in base64")
    return Secret(value)


def _read_one_or_two(path: str, value: Any) -> list[Any]:
    """Return the list of a purpose's seeds or of the CAs: one entry, or two during a rotation."""
    if not isinstance(value, list) or not 1 <= len(value) <= 2:
        raise _InvalidSecrets(path, "is not a list of one or two")
    return value


def _read_strings(data: JsonObject, path: str) -> tuple[str, ...]:
    texts = _read_one_or_two(path, data.get(path))
    for text in texts:
        if not isinstance(text, str):
            raise _InvalidSecrets(path, "is not a list of texts")
    return tuple(texts)


def _read_string(data: JsonObject, path: str, default: str | None = None) -> str:
    """Return the string at `path`; without a default it is required and must not be empty."""
    value = data.get(path, default)
    if value is None:
        raise _InvalidSecrets(path, "is missing")
    is_required = default is None
    if not isinstance(value, str) or (is_required and not value):
        raise _InvalidSecrets(path, "is not a text")
    return value


def _read_serial(data: JsonObject) -> int:
    value = data.get("serial", 0)
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise _InvalidSecrets("serial", "is not a whole number")
    return value
