"""A finding without a known cause shows a file's changed lines, and offers to revert them."""

from __future__ import annotations

import json
import shlex
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.commands.arguments import parse_time
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.baseline import baseline
from nodeagent.diagnose.baseline.changes import describe_change, report_difference
from nodeagent.diagnose.baseline.record import revert_file
from nodeagent.diagnose.baseline.rewriters import HOSTS_TEMPLATE, edit_template
from nodeagent.diagnose.baseline.snapshots import Item, ItemDifference, Snapshot, SnapshotHistory
from nodeagent.diagnose.collect import Context
from nodeagent.shared.findings import Check, Facts, Finding, Result, Verdict
from tests.unit.clusters.native import ready_cluster
from tests.unit.diagnose.cases import NOW, Case
from tests.unit.diagnose.cases.functional import NO_NAMES
from tests.unit.diagnose.cases.swarm import DB_VOLUME, backups
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import facts_of

HOSTS = "/etc/hosts"
HEADER = "# Your system has configured 'manage_etc_hosts' as True.\n"
TEMPLATE = f"## template:jinja\n{HEADER}127.0.1.1 {{{{fqdn}}}} {{{{hostname}}}}\n::1 localhost\n"
RENDERED = f"{HEADER}127.0.1.1 a.example a\n::1 localhost\n"
WITH_NAS = f"{RENDERED}10.0.0.9\tnas  # the storage\n"
NO_SUCH_HOST = 'Head "http://nas:8000/config": dial tcp: lookup nas on 127.0.0.53:53: no such host'
REFUSED = 'Head "http://nas:8000/config": dial tcp 10.0.0.9:8000: connection refused'
WORKED_AT, FAILED_AT = NOW - 5000, NOW - 1000


def file(text: str, at: float = 0.0) -> Item:
    return Item(f"644 0:0 {hash(text)}", at, text)


@dataclass
class Node:
    """Each edit is recorded, and becomes part of the baseline unless the test says otherwise."""

    history: SnapshotHistory = field(default_factory=SnapshotHistory)
    current: Snapshot = field(default_factory=lambda: {"file": {}, "package": {}})
    probes: FakeProbes = field(default_factory=FakeProbes)

    def __post_init__(self) -> None:
        self.probes.times["now"] = NOW
        self.edit(HOSTS, RENDERED, NOW - 9000)

    def edit(self, path: str, text: str, at: float, *, is_recorded: bool = True) -> None:
        self.current = self.current | {"file": self.current["file"] | {path: file(text, at)}}
        if is_recorded:
            now = self.history.next_snapshot_time(at + 9)
            self.history = replace(self.history.with_snapshot(self.current, now), healthy_at=now)

    def changes(self) -> dict[str, Any]:
        context = Context(self.probes)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(baseline, "load_history", lambda _: self.history)
            patch.setattr(baseline, "current_snapshot", lambda _: self.current)
            return {"changes": json.loads(json.dumps(baseline.CHANGES.read(context)))}

    def diagnose(self, faults: dict[str, Any], role: str = "server") -> Verdict:
        return diagnose.diagnose(facts_of(Case("", "", "", faults | self.changes(), role)))

    def first(self, faults: dict[str, Any], role: str = "server") -> Finding:
        return self.diagnose(faults, role).root_cause.finding


def failed_backup(error: str = NO_SUCH_HOST, worked_at: float = WORKED_AT) -> dict[str, Any]:
    report = {"error": error, "problem": "unreachable", "started_at": FAILED_AT}
    return {
        "swarm.volumes": json.dumps(report | {"volumes": [DB_VOLUME | {"taken_at": worked_at}]})
    }


@pytest.fixture
def node() -> Node:
    """Its owner has added the storage's name, before the last backup that worked."""
    made = Node()
    made.edit(HOSTS, WITH_NAS, NOW - 8000)
    return made


@pytest.mark.parametrize("is_recorded", [True, False], ids=["in-the-baseline", "since"])
def test_the_lost_line_is_named_and_the_fix_restores_it_in_the_template_too(
    node: Node, is_recorded: bool
) -> None:
    node.edit(HOSTS, RENDERED, NOW - 3000, is_recorded=is_recorded)
    finding = node.first(failed_backup())
    assert finding.cause.startswith("/etc/hosts has changed, and since then restic cannot open")
    assert finding.evidence[0].endswith(": /etc/hosts was edited")
    assert finding.evidence[1] == "removed line `10.0.0.9 nas`"
    assert f"cloud-init at each boot, from {HOSTS_TEMPLATE}" in finding.evidence[2]
    revert, retry = finding.fix
    assert (retry.command, finding.risk) == ("nodeagent backup --now", "safe")

    *command, time = shlex.split(str(revert))
    assert command == ["nodeagent", "changes", "--revert", HOSTS, "--since"]
    node.edit("/etc/motd", "the baseline moves on", NOW)
    host = next(iter(ready_cluster().machines.values())).host
    host.files.write(Path(HOSTS), RENDERED, 0o644)
    host.files.write(Path(HOSTS_TEMPLATE), TEMPLATE, 0o644)
    for _ in range(2):
        revert_file(host, Path(HOSTS), node.history.as_of(parse_time(time)), node.current)
        assert host.files.read(Path(HOSTS)) == WITH_NAS
        assert host.files.read(Path(HOSTS_TEMPLATE)) == f"{TEMPLATE}10.0.0.9 nas\n"
        node.edit(HOSTS, WITH_NAS, NOW + 60)


def test_a_first_backup_misses_the_lost_line_too(node: Node) -> None:
    node.edit(HOSTS, RENDERED, NOW - 3000)
    assert "--revert /etc/hosts" in node.first(failed_backup(worked_at=0)).fix[0].command


def test_a_worker_gets_no_command_for_a_server(node: Node) -> None:
    node.edit(HOSTS, RENDERED, NOW - 3000)
    [fix] = node.first(failed_backup(), "worker").fix
    assert "--revert /etc/hosts" in fix.command


def test_the_cluster_backup_that_was_not_sent_has_the_same_cause(node: Node) -> None:
    node.edit(HOSTS, RENDERED, NOW - 3000)
    summary = {"has_command": True, "trouble": "it has failed", "every_s": 60}
    unsent = backups(0, **summary, taken_at=NOW - 30, sent_at=WORKED_AT)
    finding = node.first(failed_backup() | unsent)
    assert finding.cause.startswith("/etc/hosts has changed, and since then backups: ")
    assert [fix.command.split()[1] for fix in finding.fix] == ["changes", "backup"]


def test_the_line_is_found_behind_a_later_edit_and_among_many(node: Node) -> None:
    node.edit(HOSTS, RENDERED, NOW - 3000)
    node.edit(HOSTS, RENDERED + "".join(f"10.1.0.{i} h{i}\n" for i in range(60)), NOW - 2000)
    lines = node.first(failed_backup()).evidence
    assert lines[1:3] == ("removed line `10.0.0.9 nas`", "added line `10.1.0.0 h0`")
    assert lines[baseline.MAX_SHOWN_LINES + 1] == "53 more lines have changed"


@pytest.mark.parametrize(
    ("edits", "fault"),
    [
        pytest.param({}, failed_backup(REFUSED), id="it-has-worked-since-the-line-was-added"),
        pytest.param({}, failed_backup(REFUSED, worked_at=0), id="it-has-never-worked"),
        pytest.param({3000: RENDERED, 500: WITH_NAS}, failed_backup(), id="reverted-already"),
        pytest.param(
            {3000: RENDERED, 2000: WITH_NAS}, failed_backup(REFUSED), id="reverted-before-it-failed"
        ),
        pytest.param(
            {3000: RENDERED, 500: f"{RENDERED}10.0.0.8 nas\n"}, failed_backup(), id="fixed-by-hand"
        ),
        pytest.param({3000: f"# nas\n{WITH_NAS}"}, failed_backup(), id="a-comment"),
        pytest.param({3000: f"{WITH_NAS}10.0.0.7 printer\n"}, failed_backup(), id="another-host"),
    ],
)
def test_a_change_that_is_not_the_cause_is_not_reverted(
    node: Node, edits: dict[int, str], fault: dict[str, Any]
) -> None:
    for age_s, text in edits.items():
        node.edit(HOSTS, text, NOW - age_s)
    finding = node.first(fault)
    assert (finding.cause.split()[0], finding.fix) == ("restic", ())


def test_a_change_alone_is_no_finding(node: Node) -> None:
    node.edit(HOSTS, RENDERED, NOW - 3000, is_recorded=False)
    assert node.diagnose({}).outcome == "ok"


def test_any_failed_lookup_depends_on_the_hosts_file(node: Node) -> None:
    def linked() -> Finding:
        finding = Finding(cause=f"cannot pull nas:8000/web: {NO_SUCH_HOST}", service="web")
        result = Result(Check("use.tasks", "use", "", lambda _: ()), "fail", finding)
        facts = Facts({"host.name": "server1", **node.changes()}, {})
        return baseline.with_changes(Verdict((result,)), facts).results[0].finding or finding

    node.edit(HOSTS, RENDERED, NOW - 3000)
    assert "--revert /etc/hosts" in linked().fix[0].command
    node.edit(HOSTS, WITH_NAS, NOW - 2000)
    assert linked().fix == ()


def test_a_guess_is_offered_only_without_a_rival_and_restarts_the_reader(node: Node) -> None:
    drop_in = "/etc/systemd/resolved.conf.d/tls.conf"
    node.edit(drop_in, "[Resolve]\nDNSOverTLS=yes\n", NOW - 60, is_recorded=False)
    finding = node.first(NO_NAMES)
    assert (finding.risk, finding.fix[0].comment) == ("unknown", "unless the change was intended")
    assert drop_in in finding.fix[0].command
    assert finding.fix[1].command == "systemctl restart systemd-resolved.service"
    node.edit("/etc/gai.conf", "label ::1/128 0\n", NOW - 30, is_recorded=False)
    assert node.first(NO_NAMES).fix == ()


def test_the_package_that_has_brought_a_file_is_named(node: Node) -> None:
    path = "/etc/dnsmasq.conf"
    node.current |= {"package": {"dnsmasq": Item("2", NOW - 70), "vim": Item("9", NOW - 70)}}
    node.probes.files["/var/lib/dpkg/info/dnsmasq.conffiles"] = f"{path}\n"
    node.edit(path, "port=53\n", NOW - 60, is_recorded=False)
    assert f"{path} was installed by the package dnsmasq" in node.first(NO_NAMES).evidence
    node.current |= {"package": {"dnsmasq": Item("2", NOW - 9999)}}
    assert "package" not in " ".join(node.first(NO_NAMES).evidence).replace("packages.", "")


@pytest.mark.parametrize(
    ("path", "after", "rewriter"),
    [
        (HOSTS, file("10.0.0.9 nas\n"), ""),
        (HOSTS, file(RENDERED), "cloud-init-hosts"),
        ("/etc/netplan/50-cloud-init.yaml", Item("600 0:0 0a"), "cloud-init-network"),
        ("/etc/netplan/60-mine.yaml", file("network: {}\n"), ""),
        ("/run/systemd/system/netplan-ovs-cleanup.service", file("[Unit]\n"), "netplan"),
        ("/etc/resolv.conf", Item("777 0:0 -> ../run/resolvconf/resolv.conf"), "resolvconf"),
        ("/etc/resolv.conf", file("# Generated by resolvconf\nnameserver ::1\n"), "openresolv"),
        ("/etc/resolv.conf", file("# Generated by NetworkManager\n"), "NetworkManager"),
        ("/etc/docker/daemon.json", file("{}"), "nodeagent"),
    ],
)
def test_the_program_that_rewrites_a_file_is_known(path: str, after: Item, rewriter: str) -> None:
    change = report_difference(ItemDifference("file", path, file("old\n"), after), 0, NOW)
    assert change["rewriter"] == rewriter


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("/etc/apt/auth.conf", "machine a.example login me password hunter2"),
        ("/etc/network/interfaces", "wpa-psk hunter2"),
        ("/etc/network/interfaces", "wireless-key1 hunter2"),
        ("/etc/chrony/chrony.conf", "server a.example  # the login is hunter2"),
        ("/etc/environment", "STRIPE=hunter2"),
        ("/etc/default/docker", "export ANYTHING='a hunter2'"),
    ],
)
def test_a_changed_line_has_no_secret(path: str, line: str) -> None:
    difference = ItemDifference("file", path, file("old\n"), file(f"{line}\n"))
    assert f"+{line.split()[0].partition('=')[0]}" in describe_change(difference)
    assert "hunter2" not in json.dumps(report_difference(difference, 0))


def test_a_template_loses_the_wrong_line_and_keeps_its_variables() -> None:
    template, present = f"{TEMPLATE}10.0.0.66 nas\n", f"{RENDERED}10.0.0.66 nas\n"
    wanted = f"{WITH_NAS}10.0.0.5 {{{{broken\n"
    assert edit_template(template, wanted, present) == f"{TEMPLATE}10.0.0.9 nas\n"
