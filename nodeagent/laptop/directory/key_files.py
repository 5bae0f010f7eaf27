"""Reads and writes the files that contain a cluster's keys: secrets.json and the user-data.

`nodeagent bootstrap` keeps them in the cluster directory, and `nodeagent user-data` in the current
directory. They are written with mode 600, after the caller has kept them out of git and images.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import get_args

from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError, SpecError
from nodeagent.laptop import user_data
from nodeagent.machine.protocols import Clock, Files, Pki
from nodeagent.shared.engine_packages import DEFAULT_SOURCE, Source
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Role, Spec


def load_or_create_keys(file: Path, files: Files, pki: Pki, clock: Clock) -> ServerSecrets:
    """Return the cluster's keys from `file`; if it does not exist, generate and write new ones.

    Raises SpecError if the file is accessible to other users, or invalid.
    """
    if not files.exists(file):
        new_secrets = cluster_secrets.new(pki, clock.now())
        text = cluster_secrets.dump(new_secrets)
        files.write(file, text.reveal(), 0o600)
    server_secrets = cluster_secrets.load(file, "server", files, pki)
    assert isinstance(server_secrets, ServerSecrets)
    return server_secrets


def write_user_data(
    cluster: Cluster,
    directory: Path,
    server_secrets: ServerSecrets | None,
    pki: Pki,
    files: Files,
    now: float,
    merge: Callable[[str], str] = lambda ours: ours,
    source: Source = DEFAULT_SOURCE,
) -> list[Path]:
    """Write `server.yaml` and `worker.yaml`, with mode 600, and return their paths.

    `server_secrets` is None for a cluster without security. `merge` adds the user's own user-data.
    Files from an earlier call are replaced. If an unrelated file has one of these names, raises
    RefusedError and writes nothing.
    """
    texts: dict[Path, str] = {}
    for role in possible_roles(cluster):
        secrets_json = None
        if server_secrets is not None:
            secrets_json = user_data.secrets_text(cluster, role, server_secrets, pki, now)
        file = directory / f"{role}.yaml"
        texts[file] = merge(user_data.render(cluster, role, secrets_json, source))
    replace_user_data(texts, files)
    return list(texts)


def replace_user_data(texts: Mapping[Path, str], files: Files) -> None:
    """Write user-data; raises RefusedError, with nothing written, if another file is there."""
    refuse_other_files(texts, files)
    for path, text in texts.items():
        files.write(path, text, 0o600)


def refuse_other_files(user_data_files: Iterable[Path], files: Files) -> None:
    """Raise RefusedError if one of these files exists, and is not user-data of ours."""
    for path in user_data_files:
        old_text = files.read(path)
        if old_text is None:
            continue
        header = old_text[: user_data.MARKER_WITHIN]
        if user_data.GENERATED_MARKER not in header:
            raise RefusedError(f"{path} exists, and is not user-data: move it, or go elsewhere")


def earlier_user_data(directories: Iterable[Path], files: Files) -> Iterator[tuple[Spec, Source]]:
    """Yield the spec and the source of Docker in each user-data file of these directories."""
    for directory, role in itertools.product(directories, get_args(Role)):
        path = directory / f"{role}.yaml"
        try:
            staged = user_data.parse_files(files.read(path) or "")
            for file in staged:
                if file.path == str(paths.USER_DATA_FILES / "node.yaml"):
                    yield spec.parse(file.text, str(path), Spec), user_data.engine_source(staged)
        except (HostError, SpecError, LookupError, TypeError, ValueError):
            continue


def possible_roles(cluster: Cluster) -> tuple[Role, ...]:
    """Return the roles that this cluster file allows: without `join`, only the first server's."""
    if cluster.join:
        return get_args(Role)
    return ("server",)
