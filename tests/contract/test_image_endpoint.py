"""A real Engine pulls from nodeagent-images.socket, with the units and the sandbox of a node."""

from __future__ import annotations

import io
import json
import platform
import shutil
import tarfile
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.machine.image_store import manifests, references
from nodeagent.machine.image_store.store import ClusterImages
from tests.contract.surroundings import needs_root
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine

pytestmark = [pytest.mark.lab, needs_root]

ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
SERVICE = "nodeagent-images.service"
LAUNCHER = """\
#!/usr/bin/python3 -IS
import sys
sys.path.insert(0, "/opt/nodeagent/lib")
from nodeagent.machine.image_store import endpoint
endpoint.run()
"""


def install(machine: Machine) -> None:
    """Start the socket, with the part of the program that it needs."""
    package = cluster.PROJECT / "nodeagent"
    for folder in ("core", "machine"):
        target = cluster.inside(machine, f"/opt/nodeagent/lib/nodeagent/{folder}")
        shutil.copytree(package / folder, target, ignore=shutil.ignore_patterns("__pycache__"))
    machine.write(str(paths.LAUNCHER), LAUNCHER, 0o755)
    for name in (SERVICE, paths.IMAGES_SOCKET_UNIT):
        machine.write(str(paths.UNITS / name), (cluster.PROJECT / "systemd" / name).read_text())
    machine.sh(f"mkdir -p {paths.IMAGE_STORE}; systemctl start {paths.IMAGES_SOCKET_UNIT}")


@pytest.fixture(scope="module")
def node(machines: tuple[Machine, Machine]) -> Iterator[Machine]:
    machine = machines[1]
    install(machine)
    yield machine
    machine.sh(
        f"systemctl stop {paths.IMAGES_SOCKET_UNIT}; "
        f"rm -r {paths.UNITS}/nodeagent-images.* {paths.PROGRAM} {paths.IMAGE_STORE}; "
        "docker images -q '127.0.0.1:8310/*' | xargs -r docker rmi -f"
    )


def store_of(machine: Machine) -> ClusterImages:
    return ClusterImages(cluster.inside(machine, str(paths.IMAGE_STORE)))


def add_image(machine: Machine, text: str, *architectures: str) -> tuple[str, str]:
    """Store an image whose /text has this line; return its name, and the digest of that layer."""
    with tarfile.open(images.box_archive()) as box:
        [name] = json.load(box.extractfile("manifest.json"))[0]["Layers"]
        base = box.extractfile(name).read()
    top = io.BytesIO()
    with tarfile.open(fileobj=top, mode="w") as tar:
        for name, content in (("text", text.encode()), ("filler", bytes(1 << 20))):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    store, layers = store_of(machine), [base, top.getvalue()]
    digests = [manifests.digest_of(layer) for layer in layers]
    fields = {"os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": digests}}
    configs = [json.dumps({**fields, "architecture": each}) for each in architectures]
    sizes = dict(zip(digests, map(len, layers), strict=True))
    blobs = [*layers, *manifests.assemble(configs, sizes.__getitem__)]
    for blob in blobs:
        store.add(manifests.digest_of(blob), [blob])
    return references.image_reference("shop_web", manifests.digest_of(blobs[-1])), digests[-1]


@pytest.mark.parametrize("others", [(), ("s390x",)], ids=["manifest", "index"])
def test_the_engine_pulls_an_image_by_its_digest_and_runs_it(node, others):
    text = f"with {len(others)} other platforms"
    image, _ = add_image(node, text, *others, ARCHITECTURE)
    assert node.sh(f"docker run --rm --network none {image} cat /text", timeout_s=90) == text


def test_root_gets_no_layer_even_in_a_container_with_the_engines_name(node):
    image, layer = add_image(node, "secret", ARCHITECTURE)
    url = f"http://{references.REGISTRY}/v2/shop/blobs/{layer}"
    assert node.sh(f"curl -so /dev/null -w '%{{http_code}}' {url}") == "403"
    script = f"ln -s /bin/busybox /dockerd; exec -a wget /dockerd -qO- {url}"
    command = f"docker run --rm --network host {image} sh -c '{script}' 2>&1"
    assert "403 Forbidden" in node.sh(command, timeout_s=90, check=False)


def test_a_release_without_the_command_leaves_no_failing_unit(node):
    node.sh(f"systemctl stop {SERVICE}")
    node.write(str(paths.LAUNCHER), "#!/bin/sh\nexit 2\n", 0o755)
    try:
        node.sh(f"curl -s -m 20 {references.REGISTRY}", check=False)
        states = f"systemctl is-active {SERVICE} {paths.IMAGES_SOCKET_UNIT}"
        wait_until(lambda: node.sh(states, check=False) == "inactive\ninactive", 20, "both to stop")
    finally:
        node.write(str(paths.LAUNCHER), LAUNCHER, 0o755)
        node.sh(f"systemctl start {paths.IMAGES_SOCKET_UNIT}")
