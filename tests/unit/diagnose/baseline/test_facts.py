"""What the steps say, and what is not as it was installed."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.diagnose.agent import steps_facts
from nodeagent.diagnose.collect import Context, ReportStep
from nodeagent.diagnose.host import boltdb_facts, packages_facts
from nodeagent.diagnose.units import facts as units_facts
from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.probes import FakeProbes

SOURCES = (
    *steps_facts.SOURCES,
    *packages_facts.SOURCES,
    *boltdb_facts.SOURCES,
    *units_facts.SOURCES,
)

KERNEL = {"name": "kernel", "state": "done", "sentence": "all is fine", "fix": ""}
SECRETS = {"name": "secrets", "state": "blocked", "sentence": "it is not JSON", "fix": "copy it"}


def read(name: str, probes: FakeProbes, **options: Any) -> Any:
    [source] = [source for source in SOURCES if source.name == name]
    return source.read(Context(probes, **options))


def with_spec(**options: Any) -> FakeProbes:
    return FakeProbes(files={str(paths.SPEC): "cluster: demo\n"}, **options)


def test_the_steps_are_reported_in_their_order() -> None:
    def query(report: ReportStep) -> None:
        report(KERNEL)
        report(SECRETS)

    assert read("steps", with_spec(), ask_steps=query) == [KERNEL, SECRETS]


def test_a_step_that_hangs_does_not_hide_what_others_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps_facts, "STEPS_TIMEOUT_S", 0.05)
    end = threading.Event()

    def query(report: ReportStep) -> None:
        report(KERNEL)
        end.wait(30)

    try:
        results = read("steps", with_spec(), ask_steps=query)
    finally:
        end.set()
    assert [row["state"] for row in results] == ["done", "unknown"]
    assert results[1]["sentence"] == "no answer within 0.1 s from the step after kernel"


def test_no_steps_are_reported_for_a_missing_or_invalid_spec() -> None:
    def query(_report: ReportStep) -> None:
        raise SpecError(())

    assert read("steps", with_spec(), ask_steps=query) == []
    assert read("steps", FakeProbes(), ask_steps=query) == [], "there is no spec"


def test_a_host_error_makes_the_steps_unknown() -> None:
    def query(_report: ReportStep) -> None:
        raise HostError("read", paths.METADATA, "nobody has asked yet")

    with pytest.raises(HostError, match="nobody has asked yet"):
        read("steps", with_spec(), ask_steps=query)
    with pytest.raises(HostError, match="on another machine"):
        read("steps", with_spec())
    with pytest.raises(PermissionError):
        read("steps", with_spec(runs_as_root=False), ask_steps=query)


def test_a_package_whose_program_is_missing_is_reported() -> None:
    files = {
        packages_facts.DPKG: "",
        "/var/lib/dpkg/info/runc.list": "/.\n/usr/sbin/runc\n/usr/share/doc/runc\n",
        "/var/lib/dpkg/info/iptables.list": "/usr/sbin/iptables-nft\n",
        "/usr/sbin/iptables-nft": "",
    }
    audit = "The following packages are only half configured:\n docker.io  Linux containers\n"
    probes = FakeProbes(files=files, commands={(packages_facts.DPKG, "--audit"): audit})
    assert read("packages", probes) == {
        "missing": {"iptables": ["/usr/sbin/iptables"], "runc": ["/usr/sbin/runc"]},
        "unfinished": ["docker.io"],
    }
    assert read("packages", FakeProbes()) == packages_facts.NO_PROBLEMS, "a machine without dpkg"


def test_files_that_others_than_root_can_change_are_listed() -> None:
    probes = FakeProbes(
        stats={
            "/etc/hosts": Stat(0o666, 0, 9, 0.0),
            str(paths.DAEMON_JSON): Stat(0o644, 65534, 9, 0.0),
            str(paths.SPEC): Stat(0o600, 0, 9, 0.0),
            f"{paths.CONSUL}/data": Stat(0o777, 100, 9, 0.0, is_directory=True),
        }
    )
    assert read("changeable", probes) == {
        "/etc/hosts": [0o666, 0],
        str(paths.DAEMON_JSON): [0o644, 65534],
    }


def test_a_boltdb_file_that_cannot_be_opened_is_reported() -> None:
    volumes = "/var/lib/docker/volumes/metadata.db"
    probes = FakeProbes(files={volumes: "", "/var/lib/docker/buildkit/cache.db": ""})
    assert read("databases", probes) == {"troubles": {}, "has_snapshots": False}
    probes.boltdb_errors[volumes] = "is empty"
    probes.files["/var/lib/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/1"] = ""
    assert read("databases", probes) == {"troubles": {volumes: "is empty"}, "has_snapshots": True}
    probes.stats[volumes] = Stat(0o600, 0, 0, mtime_s=probes.clock()["now"])
    assert read("databases", probes)["troubles"] == {}, "it is just being made"
    of_newer_consul = "/var/lib/nodeagent/consul/data/raft/wal/wal-meta.db"
    probes.boltdb_errors[of_newer_consul] = "is no database"
    assert read("databases", probes)["troubles"] == {of_newer_consul: "is no database"}
