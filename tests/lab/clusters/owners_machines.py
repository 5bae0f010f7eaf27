"""An owner's machines, made from the user-data that the program writes in his directory."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nodeagent.spec import cluster_secrets
from tests.lab.clusters import cluster
from tests.lab.rig import images, releases
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine


@dataclass
class Site:
    """The machines that are there now, by name."""

    lab: Lab
    directory: Path  # the owner's
    flavour: str = "trixie"
    keys: dict[str, Any] = field(default_factory=dict)  # of the cluster file
    machines: dict[str, Machine] = field(default_factory=dict)
    #: The release that writes the user-data and that machines get; None is this tree's.
    release: Path | None = None

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    @property
    def all(self) -> list[Machine]:
        return list(self.machines.values())

    @property
    def servers(self) -> list[Machine]:
        return [machine for machine in self.all if machine.name.startswith("server")]

    def user_data(self, addresses: Mapping[str, str], *options: str) -> str:
        """Have the program write it for these machines; return what it says on stderr."""
        servers = cluster.servers_of(addresses)
        release = self.release or cluster.release()
        agent = releases.source(self.lab, release)
        usual: dict[str, Any] = {"join": servers, "servers": len(servers), "agent": agent}
        usual["ports"] = {"cluster": "open"}  # most machines have no nftables, and no source for it
        file = cluster.cluster_file(self.lab, **{**usual, **self.keys})
        (self.directory / "cluster.yaml").write_text(json.dumps(file), "utf-8")
        keys = self.directory / "secrets.json"
        if not keys.exists():
            keys.touch(0o600)
            keys.write_text(cluster_secrets.dump(cluster.server_secrets()).reveal(), "utf-8")
        command = [sys.executable, str(release), "user-data", "cluster.yaml", *options]
        said = subprocess.run(command, cwd=self.directory, capture_output=True, text=True)
        assert said.returncode == 0, said.stderr
        return said.stderr

    def make(self, addresses: Mapping[str, str]) -> list[Machine]:
        """Make machines from the last user-data, and leave them off."""
        made = []
        for name, address in addresses.items():
            role = "server" if name.startswith("server") else "worker"
            user_data = (self.directory / f"{role}.yaml").read_text("utf-8")
            made.append(
                self.lab.machine(name, flavour=self.flavour, address=address, user_data=user_data)
            )
            self.machines[name] = made[-1]
        return made

    def begin(self, addresses: Mapping[str, str]) -> None:
        """Make a new cluster."""
        self.user_data(addresses)
        self.boot(self.make(addresses))
        cluster.wait_ready(self.machines.values(), 400)
        cluster.assert_containers_work(self.all)

    def add(self, name: str, address: str) -> Machine:
        """Boot one more machine from the last user-data; return it once it is ready."""
        [machine] = self.make({name: address})
        self.boot([machine])
        cluster.wait_ready([machine])
        return machine

    def to_restore(self, backup: Path, addresses: Mapping[str, str]) -> list[Machine]:
        """Make machines that bring the cluster back, and leave them off."""
        self.keys["restore"] = {"archive": self.lab.serve(backup, backup.name)}
        said = self.user_data(addresses, "--restore", str(backup))
        assert f"backup of cluster {self.keys.get('cluster', 'demo')}, from 20" in said
        return self.make(addresses)

    def boot(self, machines: list[Machine]) -> None:
        for machine in machines:
            machine.boot()
        self.load_image(machines)

    def load_image(self, machines: Collection[Machine]) -> None:
        """Give each the stack's image, which owners have in a registry."""
        url = self.lab.serve(images.box_archive(), "box.tar")

        def load(machine: Machine) -> None:
            def is_loaded() -> bool | Waiting:
                if (
                    cluster.status(machine).get("steps", {}).get("engine", {}).get("state")
                    != "done"
                ):
                    return Waiting(cluster.status(machine).get("sentence"))
                with contextlib.suppress(LabError):
                    return bool(machine.sh(f"curl -sSf {url} | docker load", timeout_s=120))
                return Waiting("docker load fails")

            wait_until(is_loaded, 400, f"the image on {machine.name}")

        with ThreadPoolExecutor(len(machines)) as pool:
            list(pool.map(load, machines))

    def destroy(self, names: Iterable[str]) -> None:
        for name in list(names):
            machine = self.machines.pop(name)
            with contextlib.suppress(LabError):  # pytest shows it where a test fails
                print(
                    machine.sh(
                        "journalctl -o short-precise -u 'nodeagent*' -t nodeagent | tail -30"
                    )
                )
            machine.destroy()

    def take_away(self, server: Machine) -> Path:
        """Have a backup taken, and return a copy of it in the owner's directory."""
        path = server.sh("nodeagent backup --now", timeout_s=120).strip()
        copy = self.directory / Path(path).name
        copy.write_bytes(cluster.inside(server, path).read_bytes())
        return copy


@contextlib.contextmanager
def site(lab: Lab, directory: Path, flavour: str = "trixie", **keys: Any) -> Iterator[Site]:
    made = Site(lab, directory, flavour, keys)
    try:
        yield made
    finally:
        made.destroy(made.machines)
        lab.dns()
