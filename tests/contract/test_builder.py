"""A build with the real buildx and Engine. Other stores: set NODEAGENT_LAB_DOCKERD."""

from __future__ import annotations

import atexit
import gzip
import io
import json
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.build import builder
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.image_store import manifests
from nodeagent.machine.linux.files import LocalFiles
from tests.contract.surroundings import needs_root
from tests.lab.rig import conda, images

pytestmark = [pytest.mark.lab, needs_root]

PLATFORM = "linux/arm64" if os.uname().machine == "aarch64" else "linux/amd64"
FILES = {
    "compose.yaml": f"""
name: shop
services:
  web.1:
    build:
      args: [PRICE]
      network: host
      extra_hosts: ["mirror:192.0.2.7"]
      labels: [team=shop]
      shm_size: 128m
      ulimits: {{nofile: 2048}}
      target: last
      secrets: [{{source: password, target: other}}]
      additional_contexts: {{base: "service:base"}}
      tags: [{images.BOX_IMAGE}]
  base:
    profiles: [build]
    build: {{dockerfile_inline: "FROM {images.BOX_IMAGE}"}}
secrets: {{password: {{environment: PASSWORD}}}}
""",
    "Dockerfile": """
FROM base AS last
RUN grep -q mirror /etc/hosts && [ $(ulimit -n) = 2048 ]
ARG PRICE
ENV PRICE=$PRICE
RUN --mount=type=secret,id=other grep -qx 'open sesame' /run/secrets/other
WORKDIR /app
COPY . .
USER 7
CMD echo $PRICE $(id -u) $(cat code) $(ls -A)
FROM scratch
""",
    "Dockerfile.dockerignore": "Dockerfile*\n.*ignore\ncompose.yaml\n",
    ".env": "PASSWORD='open sesame'\nPRICE='$5'\n",
    "demo/secrets.json": "{}",
    "code": "first",
}


def docker(*words, stdin=b""):
    done = subprocess.run(["docker", *words], input=stdin, stdout=subprocess.PIPE, check=True)
    return done.stdout.decode().strip()


def run(image):
    """Return the output of a container that has only what the cluster would get."""
    [config] = image.configs
    digests = manifests.layers_of(config)
    with image.open_layers(set(digests)) as layers:
        files = {it.digest: gzip.decompress(b"".join(it.read_gzipped())) for it in layers}
    assert all(manifests.digest_of(files[digest]) == digest for digest in digests)
    listed = [{"Config": "config", "RepoTags": ["sent:1"], "Layers": digests}]
    files |= {"config": config.encode(), "manifest.json": json.dumps(listed).encode()}
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    docker("load", stdin=archive.getvalue())
    return docker("run", "--rm", "--network=none", "sent:1")


@pytest.fixture
def exits(machines, tmp_path, monkeypatch):
    """A project, and Docker with buildx. Returns what the commands would run as they exit."""
    (tmp_path / "docker/cli-plugins").mkdir(parents=True)
    (tmp_path / "docker/cli-plugins/docker-buildx").symlink_to(conda.buildx())
    monkeypatch.setenv("PATH", f"{conda.docker_client().parent}:{os.environ['PATH']}")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.setenv("DOCKER_HOST", f"unix:///proc/{machines[0].leader}/root/run/docker.sock")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name, text in FILES.items():
        (tmp_path / "shop" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "shop" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "shop")
    registered = []
    monkeypatch.setattr(atexit, "register", registered.append)
    return registered


def build():
    project = read_project([Path("compose.yaml")], os.environ)
    directory = ClusterDirectory(Path("demo"), LocalFiles())
    return builder.build_images(project, {"web.1": [PLATFORM]}, directory, print)["web.1"]


def test_an_image_is_built_without_secrets_and_runs_from_what_is_sent(exits):
    docker("load", stdin=images.box_archive().read_bytes())
    base = docker("image", "inspect", "--format={{.Id}}", images.BOX_IMAGE)
    first = build()
    assert build().configs == first.configs
    exits.pop()()
    Path("code").write_text("second")
    assert run(build()) == "$5 7 second code"
    exits.pop()()

    assert run(first) == "$5 7 first code"  # its command is still running
    exits.pop()()
    assert len(docker("image", "ls", "--quiet", "localhost/nodeagent/shop").split()) <= 1
    assert docker("image", "inspect", "--format={{.Id}}", images.BOX_IMAGE) == base

    found = builder.find_local_image("sent:1", [PLATFORM])
    assert found.configs == first.configs
    assert run(found) == "$5 7 first code"
    with pytest.raises(RefusedError, match="linux/s390x"):
        builder.find_local_image("sent:1", ["linux/s390x"])
    assert builder.find_local_image("absent:1", [PLATFORM]) is None
    docker("image", "rm", "sent:1")
