"""Active probes count if they passed before; slow ones are awaited if nothing else is wrong."""

from __future__ import annotations

import json
import threading
import time
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.diagnose import collect as diagnose_collect
from nodeagent.diagnose.baseline import baseline, capture
from nodeagent.diagnose.baseline.snapshots import Item, SnapshotHistory
from nodeagent.diagnose.collect import Comparison, Context, FactSource, collect
from nodeagent.diagnose.use import aside, containers, disks, names
from tests.unit.diagnose.probes import FakeProbes

HOST = "packages.example.net"
TEMPORARY_FAILURE = "Temporary failure in name resolution"
NOW = 1.7e9


def machine(*passed_probes: str, **values: Any) -> FakeProbes:
    history = SnapshotHistory(latest={"mount": {}}, healthy_at=NOW, passed_probes=passed_probes)
    sources = f"deb https://me:secret@{HOST}/debian trixie main\n# deb http://example.org/ a b\n"
    files = {str(paths.SNAPSHOTS): history.dump(), "/etc/apt/sources.list": sources}
    return FakeProbes(files=files, **values)


@pytest.mark.parametrize(
    ("passed_probes", "failed"),
    [(("runc", "consul.service.consul"), {}), ((HOST,), {HOST: TEMPORARY_FAILURE})],
)
def test_a_name_counts_as_failed_only_if_it_resolved_in_the_baseline(
    passed_probes: tuple[str, ...], failed: dict[str, str]
) -> None:
    context = Context(machine(*passed_probes, resolved={HOST: TEMPORARY_FAILURE}))
    assert names.NAMES.read(context) == {"worked": [], "failed": failed}


def test_for_a_snapshot_all_probes_run_and_no_such_name_is_an_answer() -> None:
    context = Context(machine(resolved={HOST: ""}), comparison=Comparison(runs_all_probes=True))
    any_names = [f"any name below {host}" for host in (HOST, "registry-1.docker.io")]
    assert names.NAMES.read(context) == {"worked": [HOST, *any_names], "failed": {}}


def test_no_probe_counts_as_failed_when_the_baseline_is_ignored() -> None:
    comparison = Comparison(ignores_baseline=True, runs_all_probes=True)
    context = Context(machine(HOST, resolved={HOST: TEMPORARY_FAILURE}), comparison=comparison)
    assert names.NAMES.read(context)["failed"] == {}


def test_an_unmounted_disk_of_fstab_and_an_unwritable_directory_fail_their_probes() -> None:
    passed_probes = ("mount /srv", "mount /mnt/old", "write to /var")
    probes = machine(*passed_probes, unwritable={"/var": "No space left on device", "/tmp": "No"})
    probes.files["/etc/fstab"] = "/dev/b /srv ext4 defaults 0 2\n#/dev/c /mnt/old ext4 defaults\n"
    assert disks.DISKS.read(Context(probes))["failed"] == {
        "mount /srv": "nothing is mounted there",
        "write to /var": "No space left on device",
    }


@pytest.mark.parametrize(
    ("users", "members", "gid"),
    [("anna:x:1000:1000::/:\n", "anna", 103), ("anna:x:1000:1000::/:\n", "", 1000), ("", "", None)],
    ids=["member", "was-one", "is-gone"],
)
def test_the_socket_is_tried_as_each_user_who_had_it(
    users: str, members: str, gid: int | None
) -> None:
    name = f"use {paths.ENGINE_SOCKET} as user anna"
    probes = machine(name)
    probes.files |= {"/etc/passwd": users, "/etc/group": f"docker:x:103:{members}\n"}
    target = disks._socket_targets(Context(probes)).get(name)
    assert (target.gid if target else None) == gid


def stored(
    probes: FakeProbes,
    name: str,
    service: str = "",
    policy: str = "",
    root: str = "/var/lib/docker",
    **state: Any,
) -> None:
    """Give the Engine the files of a container in its default network, which runs as process 7."""
    at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(NOW - state.pop("age_s", 999)))
    usual = {"Running": True, "Pid": 7, "ExitCode": 0, "Error": "", "OOMKilled": False}
    file = {
        **{"ID": name, "Name": f"/{name}", "RestartCount": 0},
        "State": {**usual, "StartedAt": at, "FinishedAt": at, **state},
        "Config": {"Image": "box", "Labels": {"com.docker.swarm.service.name": service}},
        "NetworkSettings": {"Networks": {"bridge": {}}},
    }
    settings = {
        "AutoRemove": False,
        "RestartPolicy": {"Name": policy},
        "LogConfig": {"Type": "local"},
    }
    directory = f"{root}/containers/{name}"
    probes.files[f"{directory}/config.v2.json"] = json.dumps(file)
    probes.files[f"{directory}/hostconfig.json"] = json.dumps(settings)
    probes.files[f"{directory}/resolv.conf"] = "nameserver 169.254.53.53\n"
    probes.files["/proc/7/cmdline"] = "httpd"


def test_the_container_that_resolved_a_name_in_the_baseline_is_probed_again() -> None:
    name = f"in container web, {HOST}"
    probes = machine(name)
    for container in ("a-newer-one", "web"):
        stored(probes, container)
    assert names.NAMES.read(Context(probes))["failed"] == {name: "no address from 169.254.53.53"}
    probes.commands["unshare",] = "192.0.2.7 STREAM"
    assert names.NAMES.read(Context(probes)) == {"worked": [name], "failed": {}}


def test_a_container_that_exits_during_a_lookup_has_neither_passed_nor_failed() -> None:
    class Exits(FakeProbes):
        def run(self, *command: str, timeout_s: float = 1) -> str:
            if command[0] == "unshare":
                del self.files["/proc/7/cmdline"]
            return super().run(*command, timeout_s=timeout_s)

    probes = Exits(**vars(machine(f"in container web, {HOST}")))
    stored(probes, "web")
    assert names.NAMES.read(Context(probes)) == {"worked": [], "failed": {}}


@pytest.mark.parametrize(("first", "pid"), [("docker-init", 8), ("bash", 0)])
def test_a_stopped_process_is_found_below_an_init_but_not_below_a_shell(
    first: str, pid: int
) -> None:
    files = {"/proc/7/comm": first, "/proc/7/task/7/children": "8 9", "/proc/8/stat": "8 (a) T"}
    assert containers._frozen_pid(Context(FakeProbes(files=files)), 7) == pid


@pytest.mark.parametrize("is_enough", [True, False])
def test_a_slow_source_is_waited_for_unless_enough_is_known(
    is_enough: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnose_collect, "TOTAL_TIMEOUT_S", 0.01)
    may_answer = threading.Event()

    def decide(_known: object) -> bool:
        if not is_enough:
            may_answer.set()
        return is_enough

    slow = FactSource("slow", lambda _: may_answer.wait(), is_slow=True)
    collected = collect([slow], Context(FakeProbes()), decide)
    may_answer.set()
    assert list(collected.unknown) == (["slow"] if is_enough else [])


def test_a_change_in_the_same_second_as_the_baseline_is_not_new(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A snapshot's time is in whole seconds, and a file's is not."""
    path = "/etc/containerd/config.toml"
    maintenance = {"node": Item("a reason", NOW + 0.4)}
    snapshot = {"file": {path: Item("644 0:0 0a", NOW + 0.4)}, "maintenance": maintenance}
    history = SnapshotHistory(healthy_at=NOW).with_snapshot(
        {"file": {}, "maintenance": {}}, NOW - 60
    )
    history = history.with_snapshot(snapshot, NOW)
    context = Context(FakeProbes(files={str(paths.SNAPSHOTS): history.dump()}))
    monkeypatch.setattr(baseline, "take_snapshot", lambda *_: snapshot)
    monkeypatch.setattr(capture, "capture_maintenance", lambda _view: maintenance)
    earlier = [change["name"] for change in baseline.CHANGES.read(context)["earlier"]]
    are_new = [entry["is_new"] for entry in aside.OUT_OF_SERVICE.read(context)]
    assert (earlier, are_new) == ([path], [False])
