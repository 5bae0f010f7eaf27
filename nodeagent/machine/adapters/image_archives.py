"""Images as files: pulled from their registries, and opened for the program that they hold.

Consul runs without an Engine that could do either. The files are those of `docker save`.

`Images` runs in a process of its own (`apart.py`). The libraries that talk to a registry are large,
and a node that gets its archive from a server does not load them.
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

from nodeagent.errors import HostError
from nodeagent.machine.adapters.files import replacing

PROGRAM_PATH = "/bin:/usr/bin:/usr/local/bin:/usr/sbin:/usr/local/sbin:/sbin"  # beside the image's
_ZSTD = b"\x28\xb5\x2f\xfd"  # RFC 8878: what a layer begins with that Python 3.13 cannot read


class Images:
    """Fulfils `machine.protocols.Images`."""

    def id(self, image: str) -> str:
        from nodeagent.machine.adapters.image_registry import Repository, hex_of, library_errors

        with _errors("ask for", image), library_errors():
            return hex_of(Repository(image).manifest()["config"]["digest"])

    def pull(self, image: str, archive: Path, alive: Callable[[], None]) -> None:
        from nodeagent.machine.adapters.image_registry import Repository, hex_of, library_errors

        with _errors("pull", image), library_errors(), replacing(archive) as (temporary, _):
            repository = Repository(image)
            manifest = repository.manifest()
            blobs = [manifest["config"], *manifest["layers"]]
            names = [f"{hex_of(blob['digest'])}.tar" for blob in blobs]
            names[0] = f"{hex_of(manifest['config']['digest'])}.json"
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
        with _errors("unpack", archive), tarfile.open(archive) as file:
            [contents] = json.load(_member(file, "manifest.json"))
            tags = contents["RepoTags"] or []
            is_named = "@" in image or _short(image) in map(_short, tags)  # `docker save` has tags
            if not is_named:
                found = ", ".join(tags) or "no named image"
                raise HostError("unpack", archive, f"it holds {found}, not {image}")
            config = json.load(_member(file, contents["Config"])).get("config") or {}
            variables = dict(line.partition("=")[::2] for line in config.get("Env") or ())
            directories = f"{variables.get('PATH', '')}:{PROGRAM_PATH}".split(":")
            places = {f"{place}/{path.name}".lstrip("/") for place in directories}
            with replacing(path) as (temporary, _):
                if not any(
                    _copy_program(_member(file, layer), places, temporary)
                    for layer in reversed(contents["Layers"])  # a later one replaces earlier ones
                ):
                    raise HostError("unpack", archive, f"it has no program {path.name}")
                temporary.chmod(0o755)
        return Path(contents["Config"]).stem


@contextlib.contextmanager
def _errors(operation: str, target: str | Path) -> Iterator[None]:
    """Raise as HostError what goes wrong in the block, whoever sent or wrote nonsense."""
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


def _short(image: str) -> str:
    """Return an image's name without what Docker takes for granted, and other programs write."""
    return image.removeprefix("docker.io/").removeprefix("library/")


def _member(file: tarfile.TarFile, name: str) -> IO[bytes]:
    content = file.extractfile(name)
    if content is None:
        raise ValueError(f"{name} in it is no file")
    return content


@contextlib.contextmanager
def _unpacked(layer: IO[bytes], scratch: Path) -> Iterator[IO[bytes]]:
    """Yield a layer in a form that tarfile reads; `scratch` is a directory for large files."""
    is_zstd = layer.read(len(_ZSTD)) == _ZSTD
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
        tree.seek(0)
        yield tree


def _copy_program(layer: IO[bytes], places: Collection[str], target: Path) -> bool:
    """Copy the program at one of these places out of a layer; return False if it has none."""
    with _unpacked(layer, target.parent) as plain, tarfile.open(fileobj=plain, mode="r|*") as tree:
        for entry in tree:
            if entry.isfile() and entry.name.removeprefix("./") in places:
                program: Any = tree.extractfile(entry)
                with target.open("wb") as file:
                    shutil.copyfileobj(program, file)
                return True
    return False
