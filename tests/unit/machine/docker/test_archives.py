"""Registries that require a token, and archives that do not contain Consul.

Docker Hub is played by a stand-in: its answers have the form of
https://distribution.github.io/distribution/spec/auth/token/.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import io
import json
import os
import socket
import tarfile
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.docker.archives import ImageArchives
from tests.servers import serving

PROGRAM = b"the program"


def packed(files: Mapping[str, bytes]) -> bytes:
    """A .tar with these files."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


CONFIG = b'{"os": "linux"}'
LAYERS = (
    gzip.compress(packed({"bin/sh": b"a shell", "bin/consul": b"an older program"}), mtime=0),
    gzip.compress(packed({"./bin/consul": PROGRAM}), mtime=0),
    gzip.compress(packed({"etc/motd": b"hello"}), mtime=0),
)
BLOBS = {digest(content): content for content in (CONFIG, *LAYERS)}
MANIFEST = {
    "schemaVersion": 2,  # without a mediaType, which is optional
    "config": {"digest": digest(CONFIG), "size": len(CONFIG)},
    "layers": [{"digest": digest(layer), "size": len(layer)} for layer in LAYERS],
}


class Registry(ThreadingHTTPServer):
    """Serves its images to clients with a token, and tokens to anybody or to one user."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), RegistryHandler)
        self.endpoint = f"127.0.0.1:{self.server_port}"
        self.credentials = ""  # NAME:PASSWORD; "" for anybody
        self.blobs = dict(BLOBS)
        self.manifests = {"1.22": json.dumps(MANIFEST).encode()}  # by tag or digest
        self.compresses = False  # if the client accepts gzip, as some proxies do
        self.scopes: list[str] = []  # for which tokens were requested


class RegistryHandler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        path = urlsplit(self.path)
        shown = self.headers.get("Authorization", "")
        if path.path == "/token":
            wanted = parse_qs(path.query)
            self.server.scopes += wanted["scope"]
            credentials = base64.b64encode(self.server.credentials.encode()).decode()
            is_known = not self.server.credentials or shown == f"Basic {credentials}"
            self.answer(200 if is_known else 401, b'{"token": "a-token"}')
        elif shown != "Bearer a-token":
            realm = f"http://{self.server.endpoint}/token"
            scope = "repository:hashicorp/consul:pull"
            challenge = f'Bearer realm="{realm}",service="registry",scope="{scope}"'
            self.answer(401, b"{}", {"WWW-Authenticate": challenge})
        else:
            stored = self.server.manifests if "/manifests/" in path.path else self.server.blobs
            content = stored.get(path.path.rpartition("/")[2])
            if content is None:
                self.answer(404, b"{}")
            elif self.server.compresses and "gzip" in self.headers.get("Accept-Encoding", ""):
                self.answer(200, gzip.compress(content), {"Content-Encoding": "gzip"})
            else:
                self.answer(200, content)

    def answer(self, status: int, content: bytes, headers: Mapping[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Registry]:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with serving(Registry()) as server:
        yield server


def ignore() -> None:
    pass


@pytest.mark.parametrize("credentials", ["", "node:secret"])
def test_a_token_is_requested_anonymously_or_with_this_machines_credentials(
    credentials: str, registry: Registry, tmp_path: Path
) -> None:
    registry.credentials = credentials
    auth = {"auth": base64.b64encode(credentials.encode()).decode()} if credentials else {}
    config = {"auths": {registry.endpoint: auth} if credentials else {}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    image, archive = f"{registry.endpoint}/hashicorp/consul:1.22", tmp_path / "consul.tar"
    ImageArchives().pull(image, archive, ignore)
    assert set(registry.scopes) == {"repository:hashicorp/consul:pull"}
    assert ImageArchives().unpack_program(archive, image, tmp_path / "consul") == digest(CONFIG)[7:]
    assert (tmp_path / "consul").read_bytes() == PROGRAM, "of the last layer that has it"


def test_a_download_that_differs_from_the_manifest_is_not_kept(
    registry: Registry, tmp_path: Path
) -> None:
    last = digest(LAYERS[-1])
    registry.blobs[last] = bytes(len(LAYERS[-1]))
    with pytest.raises(HostError, match="is something else"):
        ImageArchives().pull(
            f"{registry.endpoint}/hashicorp/consul:1.22", tmp_path / "consul.tar", ignore
        )
    assert list(tmp_path.iterdir()) == []


def test_an_image_is_pulled_through_a_proxy_that_compresses(
    registry: Registry, tmp_path: Path
) -> None:
    registry.compresses = True
    image, archive = f"{registry.endpoint}/hashicorp/consul:1.22", tmp_path / "consul.tar"
    ImageArchives().pull(image, archive, ignore)
    ImageArchives().unpack_program(archive, image, tmp_path / "consul")
    assert (tmp_path / "consul").read_bytes() == PROGRAM


@pytest.mark.parametrize("replaced", ["index", "manifest"])
def test_a_reference_with_a_digest_accepts_no_other_image(
    replaced: str, registry: Registry, tmp_path: Path
) -> None:
    manifest = registry.manifests["1.22"]
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
    entry = {"digest": digest(manifest), "platform": {"os": "linux", "architecture": architecture}}
    index = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
    older = json.dumps(
        {**MANIFEST, "layers": [{"digest": digest(LAYERS[0]), "size": len(LAYERS[0])}]}
    )
    registry.manifests = {"1.22": older.encode(), digest(index): index, digest(manifest): manifest}
    image = f"{registry.endpoint}/hashicorp/consul:1.22@{digest(index)}"
    archive = tmp_path / "consul.tar"
    ImageArchives().pull(image, archive, ignore)
    ImageArchives().unpack_program(archive, image, tmp_path / "consul")
    assert (tmp_path / "consul").read_bytes() == PROGRAM, "although the tag has moved"

    wanted = digest(index if replaced == "index" else manifest)
    registry.manifests[wanted] = older.encode()
    with pytest.raises(HostError, match=f"{wanted} is something else"):
        ImageArchives().pull(image, tmp_path / "other.tar", ignore)
    assert not (tmp_path / "other.tar").exists()


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        pytest.param(b"", "empty", id="empty"),
        pytest.param(b"PK\3\4 and so on" * 99, "tar", id="another-kind-of-archive"),
        pytest.param(packed({"bin/consul": PROGRAM}), "manifest.json", id="no-image"),
        pytest.param(
            packed({"manifest.json": b'[{"Config": "a.json", "RepoTags": null, "Layers": []}]'}),
            "it holds no named image, not hashicorp/consul:1.22",
            id="without-a-name",
        ),
        pytest.param(
            packed(
                {
                    "a.json": CONFIG,
                    "layer.tar": packed({"usr/share/consul": PROGRAM}),
                    "manifest.json": b'[{"Config": "a.json", "Layers": ["layer.tar"], '
                    b'"RepoTags": ["docker.io/hashicorp/consul:1.22"]}]',
                }
            ),
            "it has no program consul",
            id="without-the-program",
        ),
    ],
)
def test_an_archive_without_the_program_is_an_error(
    content: bytes, problem: str, tmp_path: Path
) -> None:
    archive = tmp_path / "consul.tar"
    archive.write_bytes(content)
    with pytest.raises(HostError, match=problem):
        ImageArchives().unpack_program(archive, "hashicorp/consul:1.22", tmp_path / "bin/consul")
    assert not (tmp_path / "bin/consul").exists()


class LimitedOverIpv6(ThreadingHTTPServer):
    address_family = socket.AF_INET6


class RefusingHandler(RegistryHandler):
    def do_GET(self) -> None:
        self.answer(429, b"{}")


@pytest.mark.parametrize("has_ipv4", [True, False])
def test_a_pull_limit_over_ipv6_is_avoided_over_ipv4(
    registry: Registry, has_ipv4: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo

    def resolve_ipv6_first(host, *arguments):
        hosts = ["::1", "127.0.0.1"][: 1 + has_ipv4] if host == "localhost" else [host]
        return [address for each in hosts for address in resolve(each, *arguments)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_ipv6_first)
    image = f"localhost:{registry.server_port}/hashicorp/consul:1.22"
    with serving(LimitedOverIpv6(("::1", registry.server_port), RefusingHandler)):
        if has_ipv4:
            assert f"sha256:{ImageArchives().id(image)}" == digest(CONFIG)
        else:
            with pytest.raises(HostError, match="answers 429"):
                ImageArchives().id(image)
