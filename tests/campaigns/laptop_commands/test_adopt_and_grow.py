"""An adopted manager gets two more servers, and `uninstall` leaves the Swarm as it was found."""

from __future__ import annotations

from pathlib import Path

from tests.lab.clusters.handmade_swarm import (
    WATCHER,
    assert_without_nodeagent,
    command,
    handmade,
    name_consul,
    swarm_of,
    wait_swarm,
)
from tests.lab.observers import traffic
from tests.lab.rig.lab import Lab

LATER_SERVERS = {"server2": "10.10.9.12", "server3": "10.10.9.13"}


def test_the_later_servers_leave_and_the_swarm_runs_on(lab: Lab, tmp_path: Path) -> None:
    with handmade(lab, tmp_path) as made:
        for name, address in {"alder": "10.10.9.11", **LATER_SERVERS}.items():
            made.add(name, address)
        made.wait_engines()
        manager = made["alder"]
        manager.sh(f"docker swarm init --advertise-addr={manager.address}; {WATCHER}", timeout_s=60)
        swarm = swarm_of(manager)
        name_consul(made)
        made.laptop.must(command("", manager))
        lines = [f"{name} {address}\n" for name, address in LATER_SERVERS.items()]
        (tmp_path / "more.txt").write_text("".join(lines))
        made.laptop.must("nodeagent bootstrap demo more.txt --open")

        made.laptop.must("nodeagent uninstall demo --yes")
        assert_without_nodeagent(made)
        wait_swarm(manager, swarm)
        traffic.wait_running(manager, {"watcher": 1})
