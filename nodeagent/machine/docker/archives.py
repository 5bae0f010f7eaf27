"""Pulls images into archive files, and extracts an executable from such a file.

Consul is installed this way when it runs without an Engine. The files have the format of `docker
save`.

`ImageArchives` runs in a helper process (`helper_process.py`). The libraries for registries are
large, and a node that downloads its archive from a server does not load them.
"""

from __future__ import annotations

import contextlib
import io
import json
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import IO, Any

from nodeagent.core.errors import HostError
from nodeagent.machine.docker.image_names import familiar_name
from nodeagent.machine.linux.files import replacing

# Searched in addition to the image's own PATH.
PROGRAM_PATH = "/bin:/usr/bin:/usr/local/bin:/usr/sbin:/usr/local/sbin:/sbin"
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"  # RFC 8878; Python 3.13 cannot read such layers


class ImageArchives:
    """Implements `machine.protocols.Images`."""

    def id(self, image: str) -> str:
        from nodeagent.machine.docker.registry import Repository, as_os_error, sha256_hex

        with _as_host_error("ask for", image), as_os_error():
            return sha256_hex(Repository(image).manifest()["config"]["digest"])

    def pull(self, image: str, archive: Path, alive: Callable[[], None]) -> None:
        from nodeagent.machine.docker.registry import Repository, as_os_error, sha256_hex

        with _as_host_error("pull", image), as_os_error(), replacing(archive) as (temporary, _):
            repository = Repository(image)
            manifest = repository.manifest()
            blobs = [manifest["config"], *manifest["layers"]]
            names = [f"{sha256_hex(blob['digest'])}.tar" for blob in blobs]
            names[0] = f"{sha256_hex(manifest['config']['digest'])}.json"
            with tarfile.open(temporary, "w") as file:
                for name, blob in dict(zip(names, blobs, strict=True)).items():
                    entry = tarfile.TarInfo(name)
                    entry.size = blob["size"]
                    with repository.blob(blob["digest"], alive) as content:
                        file.addfile(entry, content)
                tags = [] if "@" in image else [image]
                contents = [{"Config": names[0], "RepoTags": tags, "Layers": names[1:]}]
                text = json.dumps(contents).encode()
                entry = tarfile.TarInfo("manifest.json")
                entry.size = len(text)
                file.addfile(entry, io.BytesIO(text))

    def unpack_program(self, archive: Path, image: str, path: Path) -> str:
        with _as_host_error("unpack", archive), tarfile.open(archive) as file:
            [contents] = json.load(_open_member(file, "manifest.json"))
            tags = contents["RepoTags"] or []
            # `docker save` records only tags, so a reference by digest cannot be checked.
            is_named = "@" in image or familiar_name(image) in map(familiar_name, tags)
            if not is_named:
                found = ", ".join(tags) or "no named image"
                raise HostError("unpack", archive, f"it holds {found}, not {image}")
            config = json.load(_open_member(file, contents["Config"])).get("config") or {}
            variables = dict(line.partition("=")[::2] for line in config.get("Env") or ())
            directories = f"{variables.get('PATH', '')}:{PROGRAM_PATH}".split(":")
            candidates = {f"{directory}/{path.name}".lstrip("/") for directory in directories}
            with replacing(path) as (temporary, _):
                if not any(
                    _copy_program(_open_member(file, layer), candidates, temporary)
                    for layer in reversed(contents["Layers"])  # later layers override earlier ones
                ):
                    raise HostError("unpack", archive, f"it has no program {path.name}")
                temporary.chmod(0o755)
        return Path(contents["Config"]).stem


@contextlib.contextmanager
def _as_host_error(operation: str, target: str | Path) -> Iterator[None]:
    """Raise errors in the block as HostError, including those from malformed data."""
    try:
        yield
    except (
        tarfile.TarError,
        OSError,
        EOFError,
        ValueError,
        KeyError,
        TypeError,
    ) as error:
        raise HostError(operation, target, error) from error


def _open_member(file: tarfile.TarFile, name: str) -> IO[bytes]:
    """Open a regular file in an archive; raises KeyError or ValueError if there is none."""
    content = file.extractfile(name)
    if content is None:
        raise ValueError(f"its member {name} is not a regular file")
    return content


@contextlib.contextmanager
def readable_layer(layer: IO[bytes], scratch: Path | None) -> Iterator[IO[bytes]]:
    """Yield a layer in a form that tarfile reads; `scratch` is a directory for large files."""
    is_zstd = layer.read(len(_ZSTD_MAGIC)) == _ZSTD_MAGIC
    layer.seek(0)
    if not is_zstd:
        yield layer
        return
    with tempfile.TemporaryFile(dir=scratch) as packed, tempfile.TemporaryFile(dir=scratch) as tree:
        shutil.copyfileobj(layer, packed)
        packed.seek(0)
        try:
            subprocess.run(["zstd", "-dc"], stdin=packed, stdout=tree, check=True)
        except FileNotFoundError as error:
            raise ValueError("it is packed with zstd: apt-get install zstd") from error
        except subprocess.CalledProcessError as error:
            raise ValueError("zstd cannot decompress it") from error
        tree.seek(0)
        yield tree


def _copy_program(layer: IO[bytes], candidates: Collection[str], target: Path) -> bool:
    """Copy the file at one of these paths out of a layer; return False if it has none."""
    with (
        readable_layer(layer, target.parent) as plain,
        tarfile.open(fileobj=plain, mode="r|*") as tree,
    ):
        for entry in tree:
            if entry.isfile() and entry.name.removeprefix("./") in candidates:
                program: Any = tree.extractfile(entry)
                with target.open("wb") as file:
                    shutil.copyfileobj(program, file)
                return True
    return False
