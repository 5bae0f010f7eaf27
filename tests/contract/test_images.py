"""Images as files: from Debian's docker-registry, and into the Engine of a real machine."""
# ruff: noqa: ARG001 - a fixture may be needed for what it does alone

from __future__ import annotations

import base64
import contextlib
import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests

from nodeagent.core.errors import HostError
from nodeagent.machine.docker import registry as docker_registry
from nodeagent.machine.docker.archives import ImageArchives
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.protocols import Images as Protocol
from tests.contract.surroundings import Process, needs_root, own_network
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.host import Waiting, run, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.standins import registry
from tests.lab.standins.registry import ACCOUNT
from tests.unit.fakes import World, make_spec

LOCAL_REGISTRY = "127.0.0.1:5000"
IMAGE = f"{LOCAL_REGISTRY}/hashicorp/consul:1"
ELSEWHERE = "10.9.9.9:5000"
COPY = ("skopeo", "copy", "--quiet", "--dest-tls-verify=false", f"--dest-creds={ACCOUNT}")
REAL = pytest.param("real", marks=[pytest.mark.lab, needs_root])


def ignore() -> None:
    pass


@contextlib.contextmanager
def served(directory: Path, endpoint: str, **http: object) -> Iterator[None]:
    """Be in a network with nothing but a registry, which lets in one account and has Consul."""
    # A new box has to fetch these three, and that network leads nowhere.
    host.prepare(packages={"skopeo": "/usr/bin/skopeo"})
    program = registry.program()
    source = f"docker-archive:{images.consul_archive()}"
    config = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(directory / "images")}},
        "http": {"addr": endpoint, **http},
        "auth": registry.accounts(directory),
    }
    file = directory / "registry.json"
    file.write_text(json.dumps(config))
    with own_network():
        run("ip", "address", "add", ELSEWHERE.partition(":")[0], "dev", "lo")
        with Process(program, "serve", file, log=directory / "log") as process:

            def listens() -> bool | Waiting:
                process.must_run()
                return bool(run("ss", "-Hltn", "sport = 5000").stdout) or Waiting("no port")

            wait_until(listens, 20, "the registry")
            run(*COPY, source, f"docker://{endpoint}/hashicorp/consul:1", timeout_s=60)
            yield


@pytest.fixture
def account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What `docker login` has written."""
    login = {"auth": base64.b64encode(ACCOUNT.encode()).decode()}
    accounts = {"auths": {LOCAL_REGISTRY: login, ELSEWHERE: login}}
    (tmp_path / "config.json").write_text(json.dumps(accounts))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))


@pytest.fixture
def real(tmp_path: Path, account: None) -> Iterator[ImageArchives]:
    """The adapter, in a network with nothing but a registry."""
    with served(tmp_path, LOCAL_REGISTRY):
        yield ImageArchives()


@pytest.fixture(params=["fake", REAL])
def adapter(request: pytest.FixtureRequest) -> Protocol:
    if request.param == "real":
        return request.getfixturevalue("real")
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.images.registry.add(IMAGE)
    return machine.images


def test_an_image_is_pulled_and_its_program_taken_out(adapter: Protocol, tmp_path: Path) -> None:
    archive, program = tmp_path / "consul.tar", tmp_path / "bin/consul"
    adapter.pull(IMAGE, archive, ignore)
    assert adapter.unpack_program(archive, IMAGE, program) == adapter.id(IMAGE)
    if isinstance(adapter, ImageArchives):
        assert program.read_bytes() == images.consul_binary().read_bytes()
        assert program.stat().st_mode & 0o777 == 0o755
    with pytest.raises(HostError, match="not hashicorp/consul:2"):
        adapter.unpack_program(archive, "hashicorp/consul:2", program)


def test_a_missing_image_is_an_error(adapter: Protocol, tmp_path: Path) -> None:
    missing = f"{LOCAL_REGISTRY}/hashicorp/nothing:1"
    with pytest.raises(HostError, match="404"):
        adapter.pull(missing, tmp_path / "consul.tar", ignore)
    with pytest.raises(HostError, match="404"):
        adapter.id(missing)
    with pytest.raises(HostError, match="No such file"):
        adapter.unpack_program(tmp_path / "consul.tar", IMAGE, tmp_path / "consul")
    assert not (tmp_path / "consul.tar").exists()


@pytest.mark.lab
@needs_root
def test_one_name_can_stand_for_several_kinds_of_machines(real: ImageArchives) -> None:
    def ask(method: str, path: str, kind: str, body: bytes | None = None) -> bytes:
        request = urllib.request.Request(
            f"http://{LOCAL_REGISTRY}/v2/hashicorp/consul/{path}", body
        )
        request.method = method
        request.add_header("Authorization", f"Basic {base64.b64encode(ACCOUNT.encode()).decode()}")
        request.add_header("Accept" if body is None else "Content-Type", kind)
        with urllib.request.urlopen(request, timeout=10) as answer:
            content: bytes = answer.read() or answer.headers["Docker-Content-Digest"].encode()
            return content

    kind = "application/vnd.docker.distribution.manifest.v2+json"
    text = ask("GET", "manifests/1", kind)
    other = json.dumps({**json.loads(text), "layers": []}).encode()
    machine = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
    entries = [
        {
            "mediaType": kind,
            "digest": ask("PUT", f"manifests/{tag}", kind, content).decode(),
            "size": len(content),
            "platform": {"os": "linux", "architecture": architecture, "variant": "v8"},
        }
        for tag, content, architecture in (("other", other, "s390x"), ("same", text, machine))
    ]
    kind = "application/vnd.docker.distribution.manifest.list.v2+json"
    index = {"schemaVersion": 2, "mediaType": kind, "manifests": entries}
    ask("PUT", "manifests/all", kind, json.dumps(index).encode())
    assert real.id(f"{LOCAL_REGISTRY}/hashicorp/consul:all") == real.id(IMAGE)


@pytest.mark.lab
@needs_root
def test_an_engine_loads_the_pulled_archive(
    machines: tuple[Machine, Machine], real: ImageArchives, tmp_path: Path
) -> None:
    """So that a node can go back to a release that runs Consul in one."""
    machine, _ = machines
    archive = tmp_path / "consul.tar"
    real.pull(IMAGE, archive, ignore)
    shutil.copy(archive, cluster.inside(machine, "/root/consul.tar"))
    loaded = machine.run("docker", "load", "--input=/root/consul.tar", timeout_s=60)
    assert f"Loaded image: {IMAGE}" in loaded.stdout


def pulls(real: ImageArchives, image: str, tmp_path: Path) -> bool:
    archive, program = tmp_path / "consul.tar", tmp_path / "consul"
    real.pull(image, archive, ignore)
    real.unpack_program(archive, image, program)
    return program.read_bytes() == images.consul_binary().read_bytes()


@pytest.mark.lab
@needs_root
def test_a_pull_uses_the_account_that_a_credential_helper_keeps(
    real: ImageArchives, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, _, password = ACCOUNT.partition(":")
    said = json.dumps({"ServerURL": LOCAL_REGISTRY, "Username": name, "Secret": password})
    helper = tmp_path / "docker-credential-lab"
    helper.write_text(f"#!/bin/sh\ncat >/dev/null; echo '{said}'\n")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    (tmp_path / "config.json").write_text(json.dumps({"credsStore": "lab"}))
    assert pulls(real, IMAGE, tmp_path)


@pytest.mark.lab
@needs_root
def test_an_image_named_by_its_digest_is_pulled(real: ImageArchives, tmp_path: Path) -> None:
    inspect = ("skopeo", "inspect", "--tls-verify=false", f"--creds={ACCOUNT}", f"docker://{IMAGE}")
    digest = json.loads(run(*inspect).stdout)["Digest"]
    assert pulls(real, f"{LOCAL_REGISTRY}/hashicorp/consul@{digest}", tmp_path)


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize("endpoint", [LOCAL_REGISTRY, ELSEWHERE])
def test_an_image_is_pulled_from_a_registry_with_tls(
    tmp_path: Path, account: None, monkeypatch: pytest.MonkeyPatch, endpoint: str
) -> None:
    """On this machine no certificate is asked for, and elsewhere the machine's authorities count.

    Those of certs.d count in addition, as for dockerd.
    """
    pki, now = LocalPki(), time.time()
    seed = pki.seed()
    authority = pki.authority(seed, now)
    others = Path(requests.utils.DEFAULT_CA_BUNDLE_PATH).read_text("utf-8")
    keys = pki.issue(seed, authority, ("registry",), 1e6, now, (endpoint.partition(":")[0],))
    for name, text in {"keys.pem": keys.reveal(), "trusted.pem": authority}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "certs.d" / ELSEWHERE).mkdir(parents=True)
    (tmp_path / "certs.d" / ELSEWHERE / "other.crt").write_text(others)
    monkeypatch.setattr(docker_registry, "CERTIFICATES", tmp_path / "certs.d")
    monkeypatch.setattr(docker_registry, "CA_FILE", tmp_path / "trusted.pem")
    tls = {"certificate": str(tmp_path / "keys.pem"), "key": str(tmp_path / "keys.pem")}
    with served(tmp_path, endpoint, tls=tls):
        assert pulls(ImageArchives(), f"{endpoint}/hashicorp/consul:1", tmp_path)


@pytest.mark.parametrize("packer", ["cat", "gzip", "zstd"])
def test_a_program_is_found_by_the_images_path(tmp_path: Path, packer: str) -> None:
    """As in Bitnami's; and however its layers are packed."""

    def tree(contents: dict[str, bytes]) -> bytes:
        with io.BytesIO() as buffer:
            with tarfile.open(fileobj=buffer, mode="w") as file:
                for name, content in contents.items():
                    entry = tarfile.TarInfo(name)
                    entry.size = len(content)
                    file.addfile(entry, io.BytesIO(content))
            return buffer.getvalue()

    config = json.dumps({"config": {"Env": ["PATH=/opt/bitnami/consul/bin:/bin"]}}).encode()
    name = f"{hashlib.sha256(config).hexdigest()}.json"
    manifest = [{"Config": name, "RepoTags": ["bitnami/consul:1"], "Layers": ["layer.tar"]}]
    plain = tree({"opt/bitnami/consul/bin/consul": b"program"})
    layer = subprocess.run([packer], input=plain, capture_output=True, check=True).stdout
    parts = {name: config, "manifest.json": json.dumps(manifest).encode(), "layer.tar": layer}
    (tmp_path / "image.tar").write_bytes(tree(parts))
    program = tmp_path / "consul"
    ImageArchives().unpack_program(tmp_path / "image.tar", "bitnami/consul:1", program)
    assert program.read_bytes() == b"program"

    (tmp_path / "image.tar").write_bytes(tree(parts | {"layer.tar": layer[:20]}))
    with pytest.raises(HostError, match="could not unpack"):
        ImageArchives().unpack_program(tmp_path / "image.tar", "bitnami/consul:1", program)
