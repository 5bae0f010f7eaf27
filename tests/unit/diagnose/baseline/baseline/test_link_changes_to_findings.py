"""Which change explains a finding, and what is said where all that has changed does no harm."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.diagnose import diagnose as diagnose_checks
from nodeagent.diagnose.baseline import baseline
from nodeagent.diagnose.baseline.snapshots import Item, ItemDifference
from nodeagent.shared.findings import Check, Facts, Finding, Result, Verdict
from nodeagent.shared.reports import diagnose_report
from tests.unit.diagnose.cases import NOW, functional
from tests.unit.diagnose.cases.functional import (
    CLOSED,
    NO_NAMES,
    OVER_TLS,
    changed,
    container,
    failed,
    new_file,
    new_rule,
    out_of_service,
)
from tests.unit.diagnose.cases.units import failed as failed_unit
from tests.unit.diagnose.services.test_tasks import facts_with
from tests.unit.diagnose.test_diagnose import verdict_with

OTHER_PORT = new_rule("INPUT -p tcp -m tcp --dport 999 -j DROP")
THIS_PORT = new_rule("INPUT -p tcp -m tcp --dport 8080 -j DROP")
SOURCE = new_file(
    "/etc/apt/sources.list.d/a.list", "deb http://packages.example.net/debian sid main\n"
)
UPGRADE = ItemDifference("package", "vim", Item("9.0"), Item("9.1"))
READ_ONLY = ItemDifference("mount", "/srv", Item("/dev/b ext4 rw"), Item("/dev/b ext4 ro"))


def first(changes: dict[str, Any]) -> Finding:
    return verdict_with(changes).root_cause.finding


@pytest.mark.parametrize(
    ("fault", "others", "cause"),
    [
        (NO_NAMES, (SOURCE, OTHER_PORT, UPGRADE), OVER_TLS),
        (CLOSED | container(), (OTHER_PORT, OVER_TLS), THIS_PORT),
        (
            {"try.disks": failed("write to /srv/www as container web", "Read-only file system")},
            (ItemDifference("mount", "/mnt", None, Item("/dev/c ext4 rw")),),
            READ_ONLY,
        ),
        (
            container(state="restarting", restarts=3, mounts={"/conf": "/etc/web"}),
            (OTHER_PORT, READ_ONLY),
            new_file("/etc/web/site.conf", "listen\n"),
        ),
    ],
    ids=["of-its-topic", "names-its-port", "above-its-path", "in-its-mount"],
)
def test_the_change_that_fits_the_fault_is_named_before_earlier_ones(
    fault: dict[str, Any], others: tuple[ItemDifference, ...], cause: ItemDifference
) -> None:
    finding = first(fault | changed(*others, cause))
    assert cause.name in finding.evidence[0]
    assert "nodeagent changes" in finding.look


def test_of_two_equally_likely_changes_the_earlier_is_named_first() -> None:
    later = new_file("/etc/systemd/resolved.conf.d/try.conf", "[Resolve]\n")
    assert "tls.conf" in first(NO_NAMES | changed(OVER_TLS, later)).evidence[0]


def test_a_change_that_cannot_have_caused_the_fault_is_not_named() -> None:
    lets_in = new_rule("INPUT -p tcp -m tcp --dport 8080 -j ACCEPT")
    finding = first(CLOSED | container() | changed(lets_in, SOURCE, UPGRADE))
    assert not [line for line in finding.evidence if line.startswith("changed")]


def test_a_file_from_before_the_baseline_is_named_for_a_unit_that_has_read_it_since() -> None:
    file = new_file("/etc/containerd/config.toml", 'disabled_plugins = ["cri"]\n')
    down = failed_unit("containerd.service", "failed to load TOML from /etc/containerd/config.toml")
    facts = down | changed(OVER_TLS, file, earlier=True)
    facts["changes"]["since"] = changed(OTHER_PORT)["changes"]["since"]
    finding = first(facts)
    assert "/etc/containerd/config.toml is new" in finding.evidence[0]


def test_a_change_that_may_have_ended_a_daemon_is_named_after_its_own_words() -> None:
    finding = first(failed_unit("containerd.service", "panic") | changed(OTHER_PORT))
    assert OTHER_PORT.name in finding.evidence[-1]


def test_the_revert_commands_in_a_bundle_of_an_earlier_release_are_not_advised() -> None:
    facts = CLOSED | container() | changed(THIS_PORT)
    facts["changes"]["since"][0]["take_back"] = ["iptables -D INPUT 1"]
    finding = first(facts)
    assert THIS_PORT.name in finding.evidence[0]
    assert finding.fix == ()


def test_a_change_is_matched_by_its_data_and_not_by_its_wording() -> None:
    facts = CLOSED | container() | changed(OTHER_PORT, THIS_PORT)
    for change in facts["changes"]["since"]:
        change["sentence"] = f"any wording about {change['name']}"
    assert THIS_PORT.name in first(facts).evidence[0]


def correlated(finding: Finding, change: ItemDifference) -> Finding:
    """Return a finding of use.tasks on server1, after this one change."""
    result = Result(Check("use.tasks", "use", "", lambda _: ()), "fail", finding)
    facts = Facts({"host.name": "server1", **changed(change)}, {})
    [result] = baseline.with_changes(Verdict((result,)), facts).results
    return result.finding


@pytest.mark.parametrize(
    ("values", "path", "is_named"),
    [
        pytest.param({}, "/opt/www", True, id="no-fix"),
        pytest.param({"fix": ("docker start web",)}, "/opt/www", False, id="a-fix"),
        pytest.param({"fix": ("docker start web",)}, "/srv/www", True, id="a-fix-and-its-path"),
        pytest.param({"is_fix_complete": True}, "/opt/www", False, id="a-complete-fix"),
        pytest.param({"nodes": ("worker1",)}, "/srv/www", False, id="on-another-node"),
        pytest.param({"nodes": ("server1.example.net",)}, "/opt/www", True, id="on-this-node"),
    ],
)
def test_a_change_is_guessed_only_for_a_service_that_fails_here_without_a_fix(
    values: dict[str, Any], path: str, is_named: bool
) -> None:
    own = Finding(cause=f"cannot write to {path}", service="web", **values)
    assert bool(correlated(own, READ_ONLY).evidence) == is_named


@pytest.mark.parametrize(
    ("package", "cause", "is_named"),
    [
        ("at", "its task ended at 12:00", False),
        ("file", "exec: no such file or directory", False),
        ("at", "the package at is not whole", True),
        ("runc", "cannot run /usr/sbin/runc", True),
        ("iptables", 'exec: "iptables": not found', True),
        ("containerd", "containerd.service has ended", True),
        ("libseccomp2", "it needs libseccomp2", True),
    ],
)
def test_an_ordinary_word_names_no_change(package: str, cause: str, is_named: bool) -> None:
    finding = correlated(Finding(cause=cause), ItemDifference("package", package, Item("1"), None))
    assert bool(finding.evidence) == is_named


def test_one_change_is_one_finding() -> None:
    disks = {"worked": [], "failed": {"write to /srv/a": "no", "write to /srv/b": "no"}}
    results = verdict_with({"try.disks": disks} | changed(READ_ONLY)).results
    assert [each.status for each in results if each.check.id == "use.disks"] == [
        "fail",
        "explained",
    ]


@pytest.mark.parametrize(
    "changes",
    [
        changed(OVER_TLS, THIS_PORT, SOURCE, UPGRADE, READ_ONLY),
        container(state="exited", exit_code=1, policy="no", ports=[]),
        container(state="exited", exit_code=0, policy="on-failure"),
        container(state="created", error="no such program", policy="no", ports=[]),
        container(state="stopped", policy="no"),
        container(state="restarting", restarts=1),
    ],
    ids=["changes-alone", "a-job-failed", "a-job-ended", "a-typo", "stopped-for-good", "one-crash"],
)
def test_harmless_changes_and_container_states_are_ok(changes: dict[str, Any]) -> None:
    assert verdict_with(changes).outcome == "ok"


@pytest.mark.parametrize(
    "changes",
    [
        container(state="stopped", ended_at=NOW - 2),
        container(state="exited", ended_at=NOW - 2),
        CLOSED | container(began_at=NOW - 5),
        CLOSED | container(health="starting"),
    ],
    ids=["docker-restart", "engine-restart", "does-not-listen-yet", "says-that-it-starts"],
)
def test_a_container_that_is_starting_is_waited_for(changes: dict[str, Any]) -> None:
    assert verdict_with(changes).outcome == "converging"


def test_a_node_that_is_drained_on_purpose_is_ok_and_reported() -> None:
    verdict = verdict_with(out_of_service("node", "server2", "drain", is_new=False))
    text = diagnose_report.as_text(
        verdict, 200, 0.5, is_all=False, paint=diagnose_report.Paint(is_on=False)
    )
    assert text.startswith("OK ")
    assert "node server2 gets no tasks: it is drained in the Swarm since 20" in text


def test_a_peer_is_not_called_healthy_now_because_it_may_have_been_removed() -> None:
    facts = facts_with(
        functional.NO_NAMES | functional.changed(functional.OVER_TLS, sibling="worker1")
    )
    cause = diagnose_checks.diagnose(facts).root_cause
    assert "unlike on worker1 when it was healthy, at " in cause.finding.evidence[0]
