"""A registry of images on the box, with TLS: Debian's docker-registry, which skopeo fills."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import shutil
import tarfile
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path

from nodeagent.machine.pki.local_pki import LocalPki
from tests.lab.rig import host, images
from tests.lab.rig.lab import GATEWAY, Lab, Machine

ENDPOINT = f"{GATEWAY}:5443"
CONSUL = f"{ENDPOINT}/consul:1"
ACCOUNT = "node:a-canary"
_SUITE = "bookworm"
_OCI = "application/vnd.oci.image"


def program() -> Path:
    """Debian's docker-registry, without the service that its package would start on the box."""

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-registry-") as scratch:
            [package] = images.download(["docker-registry"], _SUITE, Path(scratch))
            host.run("dpkg-deb", "--extract", package, Path(scratch) / "tree", timeout_s=60)
            shutil.move(Path(scratch) / "tree/usr/bin/docker-registry", part)

    return images.stored("registry-bin", [_SUITE], build)


def accounts(directory: Path) -> dict[str, object]:
    """The section `auth` of the settings of a registry that lets in `ACCOUNT` alone."""
    name, _, password = ACCOUNT.partition(":")
    salted = host.run("perl", "-e", f"print crypt('{password}', '$2b$05$abcdefghijklmnopqrstuv')")
    (directory / "accounts").write_text(f"{name}:{salted.stdout}\n", "utf-8")
    return {"htpasswd": {"realm": "lab", "path": str(directory / "accounts")}}


@contextlib.contextmanager
def started(
    lab: Lab, directory: Path, *, is_open: bool = False, auth: Mapping[str, object] | None = None
) -> Iterator[Path]:
    """Have a registry, which wants `ACCOUNT` unless it is open; gives the file with its CA.

    `auth` replaces that section of its settings, for instance with that of token_server.py.
    """
    host.prepare(packages={"skopeo": "/usr/bin/skopeo"})
    pki, now = LocalPki(), time.time()
    seed = pki.seed()
    authority = directory / "ca.crt"
    authority.write_text(pki.authority(seed, now), "utf-8")
    keys = directory / "registry.pem"
    issued = pki.issue(seed, authority.read_text("utf-8"), ("registry",), 1e6, now, (GATEWAY,))
    keys.write_text(issued.reveal(), "utf-8")
    config = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(directory / "images")}},
        "http": {"addr": ENDPOINT, "tls": {"certificate": str(keys), "key": str(keys)}},
    }
    if not is_open:
        config["auth"] = auth or accounts(directory)
    file = directory / "registry.json"
    file.write_text(json.dumps(config), "utf-8")

    def listens(_pid: int) -> bool:
        url = f"https://{ENDPOINT}/v2/"
        return lab.run("curl", "-s", "--cacert", authority, url, check=False).returncode == 0

    lab.start("registry", program(), "serve", file, listens=listens)
    try:
        yield authority
    finally:
        lab.stop("registry")


def trust(machine: Machine, authority: Path) -> None:
    """Have the Engines of a machine, which is off, believe the registry."""
    directory = machine.root / "etc/docker/certs.d" / ENDPOINT
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(authority, directory / "ca.crt")


def push(lab: Lab, archive: Path, image: str) -> None:
    """Put the image of a `docker save` file into the registry."""
    source, target = f"docker-archive:{archive}", f"docker://{image}"
    options = ("--dest-tls-verify=false", f"--dest-creds={ACCOUNT}")
    lab.run("skopeo", "copy", *options, source, target, timeout_s=120)


def rebuilt(archive: Path, target: Path, build: str = "again") -> Path:
    """Write the same image as somebody builds it again: with another id for each `build`."""
    with tarfile.open(archive) as old, tarfile.open(target, "w") as new:
        members = {member.name: old.extractfile(member) for member in old if member.isfile()}
        contents = {name: file.read() for name, file in members.items() if file}
        [manifest] = json.loads(contents.pop("manifest.json"))
        config = json.loads(contents.pop(manifest["Config"]))
        config["config"]["Labels"] = {"built": build}
        text = json.dumps(config).encode()
        manifest["Config"] = f"{hashlib.sha256(text).hexdigest()}.json"
        contents |= {manifest["Config"]: text, "manifest.json": json.dumps([manifest]).encode()}
        for name, content in contents.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            new.addfile(info, io.BytesIO(content))
    return target


def put_large(directory: Path, name: str, size_bytes: int) -> str:
    """Give the registry in `directory` a new image, `REPOSITORY:TAG`; return its digest.

    It is busybox below a layer of this size that no other image has. That layer is not compressed,
    so it is as large on its way as on a disk. It is written straight into the registry's files, as
    a hole: to push it would take more processor time than all that is tested.
    """
    repository, _, tag = name.partition(":")
    top = directory / "images/docker/registry/v2"
    with tarfile.open(images.box_archive()) as archive:
        files = {member.name: archive.extractfile(member) for member in archive if member.isfile()}
        contents = {path: file.read() for path, file in files.items() if file}
    [box] = json.loads(contents["manifest.json"])
    config = json.loads(contents[box["Config"]])

    def link(subpath: str, digest: str) -> None:
        file = top / "repositories" / repository / subpath / "link"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(digest, "utf-8")

    def blob(kind: str, content: bytes, zeros: int = 0) -> dict[str, object]:
        digest = hashlib.sha256(content)
        digest.update(bytes(zeros))
        digits = digest.hexdigest()
        file = top / "blobs/sha256" / digits[:2] / digits / "data"
        file.parent.mkdir(parents=True, exist_ok=True)
        if not file.exists():
            file.write_bytes(content)
            os.truncate(file, len(content) + zeros)
        subpath = "_manifests/revisions" if kind.startswith("manifest") else "_layers"
        link(f"{subpath}/sha256/{digits}", f"sha256:{digits}")
        size = len(content) + zeros
        return {"mediaType": f"{_OCI}.{kind}", "digest": f"sha256:{digits}", "size": size}

    filling = tarfile.TarInfo(f"filling-{uuid.uuid4()}")
    filling.size = size_bytes
    layers = [blob("layer.v1.tar", contents[path]) for path in box["Layers"]]
    layers.append(blob("layer.v1.tar", filling.tobuf(), size_bytes + tarfile.RECORDSIZE))
    config["rootfs"]["diff_ids"] = [layer["digest"] for layer in layers]
    config.pop("history", None)
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{_OCI}.manifest.v1+json",
        "config": blob("config.v1+json", json.dumps(config).encode()),
        "layers": layers,
    }
    digest = str(blob("manifest.v1+json", json.dumps(manifest).encode())["digest"])
    link(f"_manifests/tags/{tag}/current", digest)
    return digest
