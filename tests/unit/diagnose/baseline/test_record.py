"""When a snapshot counts as healthy, and what nodes publish of theirs; in the simulation."""

from __future__ import annotations

import argparse
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from nodeagent.commands.arguments import parse_time
from nodeagent.core import paths
from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.diagnose.baseline import baseline, record
from nodeagent.diagnose.baseline.changes import BaselineDigest
from nodeagent.diagnose.baseline.record import revert_file
from nodeagent.diagnose.baseline.snapshots import Item, Snapshot, SnapshotHistory
from nodeagent.diagnose.collect import Comparison, Context
from nodeagent.machine.model import Op
from nodeagent.shared.findings import Check, Result, Status, Verdict
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports import node_changes
from tests.unit.clusters.native import ready_cluster
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.fakes import Machine, World

SCHEMA = Path(__file__).parents[4] / "docs/changes.schema.json"
KEYS = KvKeys("nodeagent/demo/")


@dataclass
class Node:
    """A machine of the simulation; the test says what its snapshot shows, and its verdict."""

    machine: Machine
    monkeypatch: pytest.MonkeyPatch
    snapshot: Snapshot = field(default_factory=lambda: {"iptables": {}})

    def context(self, **comparison: Any) -> Context:
        kept = self.machine.files.read(paths.SNAPSHOTS) or ""
        probes = FakeProbes(files={str(paths.SNAPSHOTS): kept}, machine_name=self.name)
        context = Context(probes, comparison=Comparison(**comparison))
        context.__dict__.update(spec=self.machine.spec, load_spec=lambda: self.machine.spec)
        self.monkeypatch.setattr(baseline, "take_snapshot", lambda *_: self.snapshot)
        return context

    def record(self, status: Status = "ok", layer: str = "use") -> bool:
        """Return whether the checks were run."""
        verdict = Verdict((Result(Check("a.b", layer, "", lambda _: ()), status),))
        self.monkeypatch.setattr(record, "_run_checks", lambda _: (verdict, ("a probe",)))
        self.machine.host.clock.wait(60)
        return record.record_snapshot(self.context(), self.machine.host) is not None

    def add_rule(self, port: int) -> None:
        rule = f"iptables -t filter -A INPUT --dport {port} -j DROP"
        self.snapshot = {"iptables": {**self.snapshot["iptables"], rule: Item()}}

    @property
    def name(self) -> str:
        return self.machine.host.network.hostname()

    @property
    def history(self) -> SnapshotHistory:
        return SnapshotHistory.parse(self.machine.files.read(paths.SNAPSHOTS))


@pytest.fixture
def world() -> World:
    return ready_cluster(workers=1)


@pytest.fixture
def server(world: World, monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(next(each for each in world.machines.values() if each.spec.is_server), monkeypatch)


@pytest.fixture
def worker(world: World, monkeypatch: pytest.MonkeyPatch) -> Node:
    [machine] = [each for each in world.machines.values() if not each.spec.is_server]
    return Node(machine, monkeypatch)


def test_the_checks_run_when_something_has_changed_and_once_a_day(worker: Node) -> None:
    assert [worker.record(), worker.record()] == [True, False]
    worker.add_rule(1)
    assert [worker.record(), worker.record()] == [True, False]
    worker.machine.host.clock.wait(record.MAX_AGE_S)
    assert worker.record()


@pytest.mark.parametrize(
    ("status", "layer", "is_healthy"),
    [
        ("warn", "host", True),
        ("info", "use", True),
        ("muted", "use", True),
        ("warn", "use", False),
        ("unknown", "use", False),
        ("fail", "host", False),
        ("converging", "consul", False),
    ],
)
def test_a_snapshot_becomes_the_baseline_only_without_open_findings(
    worker: Node, status: Status, layer: str, is_healthy: bool
) -> None:
    worker.record()
    first = worker.snapshot
    worker.add_rule(1)
    worker.record(status, layer)
    assert worker.history.latest == worker.snapshot
    assert worker.history.as_of(worker.history.healthy_at) == (
        worker.snapshot if is_healthy else first
    )
    assert worker.record() is not is_healthy, "it may have recovered by itself"


def test_a_server_forwards_a_digest_under_the_name_of_the_worker_that_offered_it(
    world: World, server: Node, worker: Node
) -> None:
    worker.record("fail")
    assert KEYS.offered_digest(worker.name) not in world.kv
    worker.record()
    assert KEYS.offered_digest(worker.name) in world.kv
    lie = BaselineDigest("server1", 4e9, worker.snapshot, ()).dump()
    worker.machine.host.consul.transact(Op("set", KEYS.offered_digest(worker.name), lie))
    server.record()
    forwarded = BaselineDigest.parse(world.kv[KEYS.peer_digest("worker")].value)
    assert forwarded == BaselineDigest(
        worker.name, server.machine.host.clock.now(), worker.snapshot, ()
    )
    worker.record()
    assert KEYS.offered_digest(worker.name) not in world.kv
    assert BaselineDigest.parse(world.kv[KEYS.peer_digest("server")].value)


def test_changes_are_listed_on_their_node_and_on_a_server(server: Node, worker: Node) -> None:
    for port in range(15):
        worker.add_rule(port)
        worker.record("ok" if port < 13 else "fail")
    worker.add_rule(99)
    here = record.local_changes(worker.context(), None)
    assert [row["at"] > 0 for row in here["changes"]] == [True, True, False]
    assert len(record.local_changes(worker.context(), 1.0)["changes"]) == 15
    [published] = record.cluster_changes(server.context(), server.machine.host, None)
    assert (published["node"], len(published["changes"]), published["left_out"]) == (
        worker.name,
        12,
        2,
    )
    listed = {"schema_version": 1, "nodes": [here, published]}
    jsonschema.validate(listed, json.loads(SCHEMA.read_text("utf-8")))
    lines = list(node_changes.format_lines([here]))
    assert lines[0].startswith(f"{worker.name}: 3 changes since it was last seen healthy, 20")
    assert lines[3].strip() == "firewall: iptables -t filter -A INPUT --dport 99 -j DROP is new"
    with pytest.raises(UsageError, match="only a server"):
        record.cluster_changes(worker.context(), worker.machine.host, None)


def test_a_file_whose_text_was_not_kept_is_left_alone(worker: Node) -> None:
    path = Path("/etc/shadow")
    worker.machine.files.write(path, "now", 0o600)
    then, now = ({"file": {str(path): Item(f"600 0:0 {digest}")}} for digest in ("0a", "0b"))
    with pytest.raises(RefusedError, match="restore it from a backup"):
        revert_file(worker.machine.host, path, then, now)
    with pytest.raises(RefusedError, match="in no snapshot"):
        revert_file(worker.machine.host, path, {"file": {}}, {"file": {}})
    assert worker.machine.files.read(path) == "now"


def test_since_takes_times_as_people_type_them() -> None:
    forms = ("@1798135200", "2026-12-24 18:00", "2026-12-24 18:00:00 UTC", "2026-12-24T19:00+01:00")
    assert set(map(parse_time, forms)) == {1798135200.0}
    assert parse_time("90m") - parse_time("3d") == pytest.approx(70.5 * 3600, abs=60)
    with pytest.raises(argparse.ArgumentTypeError, match="a span such as"):
        parse_time("tuesday")
