"""A node whose registry answers 429 backs off, and each way round that it names works."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import pull_limit, registry

pytestmark = pytest.mark.in_order

COUNTED_S = 180
MAX_ATTEMPTS = 20  # in that time: 5 at once, 2 a second apart, and 12 with growing waits


@dataclass
class Node:
    """A cluster of one, whose first image of Consul is behind the limit."""

    machine: Machine
    requests: Path

    def attempts(self, image: str) -> int:
        """How often the image's manifest was asked for with a token."""
        repository, _, tag = image.partition("/")[2].partition(":")
        lines = self.requests.read_text("utf-8").splitlines()
        path = f"/v2/{repository}/manifests/{tag}"
        return sum(line.endswith(path) and not line.startswith("401") for line in lines)

    def set_consul(self, **keys: str) -> None:
        """Edit the spec, and leave the agent running."""
        spec = yaml.safe_load(self.machine.read(str(paths.SPEC)))
        self.machine.write(str(paths.SPEC), yaml.safe_dump({**spec, "consul": keys}), 0o600)

    def refusal(self, text: str) -> str:
        """Return the node's status once it backs off from what has this text."""

        def backs_off() -> str | Waiting:
            said: str = cluster.status(self.machine).get("sentence", "")
            return said if text in said and "no retry before" in said else Waiting(said)

        return wait_until(backs_off, 180, f"a back-off from {text}")

    def refused_for_an_hour(self, tag: str) -> str:
        image = f"{pull_limit.FOR_AN_HOUR}/consul:{tag}"
        registry.push(
            self.machine.lab, images.consul_archive(), f"{registry.ENDPOINT}/hour/consul:{tag}"
        )
        self.set_consul(image=image)
        self.refusal(image)
        return image

    def wait_running(self, image: str) -> None:
        def has_image() -> bool | Waiting:
            source = self.machine.sh(f"cat {paths.CONSUL_BINARY_SOURCE}", check=False)
            return source.startswith(f"{image} ") or Waiting(cluster.status(self.machine))

        wait_until(has_image, 180, image)
        cluster.wait_ready([self.machine])


@pytest.fixture(scope="module")
def node(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    directory = tmp_path_factory.mktemp("registry")
    with (
        registry.started(lab, directory, is_open=True) as authority,
        pull_limit.started(lab, directory) as requests,
    ):
        registry.push(lab, images.consul_archive(), registry.CONSUL)
        consul = {"image": f"{pull_limit.ENDPOINT}/consul:1"}
        file = cluster.cluster_file(lab, servers=1, join=[], consul=consul)
        [machine] = cluster.make(lab, file, {"server1": "10.10.0.52"})
        try:
            registry.trust(machine, authority)
            trusted = machine.root / "etc/docker/certs.d"
            shutil.copytree(trusted / registry.ENDPOINT, trusted / pull_limit.ENDPOINT)
            machine.boot()
            yield Node(machine, requests)
        finally:
            machine.destroy()


def test_a_refused_pull_backs_off_and_says_why(node: Node) -> None:
    image = f"{pull_limit.ENDPOINT}/consul:1"
    wait_until(lambda: node.attempts(image) or Waiting("none"), 300, "the first attempt")
    time.sleep(COUNTED_S)  # the period in which attempts are counted; no condition ends it
    print(f"{node.attempts(image)} attempts in {COUNTED_S} s: {cluster.status(node.machine)}")
    assert node.attempts(image) <= MAX_ATTEMPTS
    assert f"429 Too Many Requests: {pull_limit.EXPLANATION}" in node.refusal(image)


def test_retry_after_holds_until_a_restart_or_a_login(node: Node) -> None:
    image = node.refused_for_an_hour("login")
    node.machine.sh("systemctl restart nodeagent", timeout_s=90)
    wait_until(lambda: node.attempts(image) > 1 or Waiting("one"), 120, "another attempt")
    [command] = re.findall(r"`sudo (docker login \S+)`", node.refusal(image))
    user, _, password = registry.ACCOUNT.partition(":")
    node.machine.sh(f"echo {password} | HOME=/root {command} -u {user} --password-stdin")
    try:
        node.wait_running(image)
        assert node.attempts(image) == 3
    finally:
        node.machine.sh(f"HOME=/root {command.replace('login', 'logout')}")


def test_a_mirror_is_a_way_round(node: Node) -> None:
    assert "a mirror in consul.image" in node.refusal(node.refused_for_an_hour("mirror"))
    node.set_consul(image=registry.CONSUL)
    node.wait_running(registry.CONSUL)


def test_an_archive_is_a_way_round_and_its_copy_on_the_node_another(node: Node) -> None:
    image = node.refused_for_an_hour("archive")
    assert "a file of `docker save` in consul.archive and consul.sha256" in node.refusal(image)
    save = f"docker tag {registry.CONSUL} {image} && docker save -o /root/consul.tar {image}"
    node.machine.sh(f"docker pull {registry.CONSUL} && {save}", timeout_s=300)
    sha256 = node.machine.sh("sha256sum /root/consul.tar").split()[0]

    gone = f"{node.machine.lab.url}/gone.tar?X-Amz-Signature=canary"
    node.set_consul(image=image, archive=gone, sha256=sha256)
    assert "give its path in the spec" in node.refusal("gone.tar")
    assert "canary" not in node.machine.journal("nodeagent")
    node.set_consul(image=image, archive="/root/consul.tar", sha256=sha256)
    node.wait_running(image)
