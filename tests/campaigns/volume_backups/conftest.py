"""One server that backs up its volumes on request, and a machine that stores them by SFTP."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import yaml

from nodeagent.core import paths
from nodeagent.core.quantities import exact_time
from tests.lab.rig import images, pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.account import let_in

SFTP = "sftp:root@192.0.2.99:/srv/restic"


def at(state: dict[str, Any]) -> str:
    """The option that names the backup in a volume's state."""
    return f"--at {exact_time(state['taken_at'])}"


@dataclass
class Node:
    """The server, with its owner and its storage."""

    owner: Owner
    machine: Machine
    store: Machine

    def sh(self, script: str, *, check: bool = True) -> str:
        return self.machine.sh(script, timeout_s=600, check=check)

    def configure(self, **keys: str) -> None:
        """Push these keys of `backups.volumes`, and return when the node has its grant."""
        file = self.owner.laptop.home / "demo/cluster.yaml"
        settings = yaml.safe_load(file.read_text())
        settings["backups"]["volumes"] = {"repository": SFTP, **keys}
        file.write_text(yaml.safe_dump(settings))
        self.owner.laptop.must("nodeagent push demo")

    @property
    def report(self) -> dict[str, Any]:
        return dict(json.loads(self.machine.peek(str(paths.VOLUMES_REPORT)) or "{}"))

    def request(self) -> int:
        """Ask for a backup of the volumes as `backup --now` does, without waiting for it."""
        # A request that arrives while the last job is ending waits for the agent's next round.
        state = f"systemctl is-active {paths.VOLUMES_UNIT}"
        wait_until(lambda: self.sh(state, check=False) in ("inactive", "failed"), 120, "no job")
        number = int(self.report.get("requested_at", 0)) + 1
        self.sh(f"nodeagent consul kv put nodeagent/demo/volumes/requested {number}")
        return number

    def back_up(self, name: str) -> dict[str, Any]:
        """Return the state of a volume after a new backup."""
        number = self.request()

        def has_ended() -> bool | Waiting:
            report = self.report
            return (report.get("requested_at") == number and not report["is_running"]) or Waiting(
                report
            )

        wait_until(has_ended, 600, "the backup to end")
        return next(dict(each) for each in self.report["volumes"] if each["name"] == name)

    def use_restic_of(self, suite: str) -> None:
        package = self.owner.lab.serve(images.repository(["restic"], suite) / "restic.deb", suite)
        self.sh(
            f"curl -sSfo /root/restic.deb {package}; dpkg-deb -x /root/restic.deb /root/{suite}; "
            f"ln -sf /root/{suite}/usr/bin/restic /usr/local/bin/restic"
        )

    def restore(self, name: str, *options: str) -> str:
        return self.sh(f"nodeagent restore demo volume/{name} {' '.join(options)} --yes")

    def remove_all(self) -> None:
        """Remove all services, containers and volumes."""
        self.sh("docker service ls -q | xargs -r docker service rm; docker secret rm word || :")
        remove = (
            "docker ps -aq | xargs -r docker rm -f; docker volume prune -af; docker volume ls -q"
        )
        wait_until(lambda: self.sh(remove).endswith("B"), 120, "all volumes to be removed")


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as owner:
        store = owner.machines["store"] = lab.machine("store", address="10.10.0.99")
        let_in(store, "192.0.2.99", owner.key)
        store.boot()
        owner.rent({"server1": 11})
        store.wait_cloud_init(300)
        store.sh("systemctl stop docker.socket docker containerd; mkdir /srv/restic")
        scan = pages.printed("backups.md", "ssh-keyscan", {"HOST": "192.0.2.99"})
        owner.laptop.must(f"cp key demo/restic.ssh-key; {scan} >demo/restic.known_hosts")
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        made = Node(owner, owner["server1"], store)
        made.configure()
        yield made


@pytest.fixture
def node(site: Node) -> Iterator[Node]:
    yield site
    site.remove_all()
