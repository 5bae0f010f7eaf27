"""cloud-init removes the storage's name from /etc/hosts at a reboot (cloud-init issue 2221).

The change is part of the baseline by the time that a backup fails, as it is on a real node.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from nodeagent.diagnose.baseline.rewriters import HOSTS_TEMPLATE
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import diagnose, finding_with, record_baseline, wait_healthy
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

LINE = f"{GATEWAY} nas"
CAUSE = "/etc/hosts has changed, and since then restic cannot open the repository"
REMOVED = f"removed line `{LINE}`"
BACK_UP = "nodeagent backup demo --now"


def manage_hosts(machine: Machine) -> None:
    machine.write("/etc/cloud/cloud.cfg.d/50-provider.cfg", "manage_etc_hosts: true\n")


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    """A server and a worker, each with a volume that was backed up to the host `nas`."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        file = made.laptop.home / "demo/cluster.yaml"
        settings = yaml.safe_load(file.read_text())
        settings["backups"]["volumes"]["repository"] = volumes.ADDRESS.replace(GATEWAY, "nas")
        file.write_text(yaml.safe_dump(settings))
        made.rent({"server1": 11, "worker1": 21}, prepare=manage_hosts)
        cluster.on_all(list(made.machines.values()), f"echo '{LINE}' >>/etc/hosts")
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        for name, machine in made.machines.items():
            made["server1"].sh(
                f"{volumes.CREATE} --name on-{name} --constraint node.hostname=={name} "
                f"--stop-signal KILL --mount src=of-{name},dst=/data {cluster.BOX_IMAGE} sleep 1d"
            )
            volumes.run_in(machine, f"on-{name}", "touch", "/data/file")
        made.laptop.must(BACK_UP)
        for machine in made.machines.values():
            record_baseline(machine)
        yield made


def reboot(owner: Owner, name: str) -> None:
    machine = owner[name]
    machine.reboot(180)
    machine.wait_booted(180)
    machine.wait_cloud_init(180)
    cluster.wait_ready(owner.machines.values())
    volumes.container(machine, f"on-{name}")
    record_baseline(machine)


def lose_the_name(owner: Owner, name: str) -> dict[str, Any]:
    """Reboot a node, and return its first finding after the next backup."""
    reboot(owner, name)  # `diagnose` says OK, because nothing has failed yet
    assert LINE not in owner[name].read("/etc/hosts")
    owner.laptop.type(BACK_UP)
    words = (CAUSE, REMOVED, "cloud-init", "manage_etc_hosts", HOSTS_TEMPLATE)
    return finding_with(owner[name], "swarm.volumes", *words)


def assert_fix_lasts(owner: Owner, name: str) -> None:
    wait_healthy(owner[name], 120)
    reboot(owner, name)
    assert owner[name].read("/etc/hosts").count(LINE) == 1
    owner.laptop.must(BACK_UP)
    assert diagnose(owner[name])[1]["verdict"]["outcome"] == "ok"


def test_on_a_server_the_cause_is_named_and_the_fix_outlasts_a_reboot(owner: Owner) -> None:
    finding = lose_the_name(owner, "server1")
    assert finding["risk"] == "safe"
    for command in finding["fix"] * 2:
        print(owner["server1"].sh(command, timeout_s=300))
    assert_fix_lasts(owner, "server1")


def test_the_laptop_names_it_for_a_worker(owner: Owner) -> None:
    lose_the_name(owner, "worker1")
    printed = owner.laptop.type("nodeagent diagnose demo")
    assert " ".join(printed.split()).startswith(f"WARN worker1: swarm.volumes: {CAUSE}")
    assert f"seen: {REMOVED}\n" in printed
    assert volumes.STORAGE_PASSWORD not in printed
    report = json.loads(owner.laptop.type("nodeagent diagnose demo --json").rpartition("exit ")[0])
    [command] = report["findings"][0]["fix"]
    assert re.search(r"fix: +as root on worker1 ", printed)
    print(owner["worker1"].sh(command, timeout_s=120))
    assert diagnose(owner["worker1"])[1]["verdict"]["cause"].startswith("restic cannot open")
    owner.laptop.must(BACK_UP)
    assert_fix_lasts(owner, "worker1")
