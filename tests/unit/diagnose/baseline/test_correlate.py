"""Which change explains a finding, and what is said where all that has changed does no harm."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodeagent.diagnose import report, run_checks
from nodeagent.diagnose.baseline import correlate
from nodeagent.diagnose.baseline.snapshots import Difference, Item
from nodeagent.shared.findings import Check, Facts, Finding, Result, Verdict
from tests.unit.diagnose.cases import NOW, Case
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
from tests.unit.diagnose.test_diagnose import facts_of

OTHER_PORT = new_rule("INPUT -p tcp -m tcp --dport 999 -j DROP")
THIS_PORT = new_rule("INPUT -p tcp -m tcp --dport 8080 -j DROP")
SOURCE = new_file(
    "/etc/apt/sources.list.d/a.list", "deb http://packages.example.net/debian sid main\n"
)
UPGRADE = Difference("package", "vim", Item("9.0"), Item("9.1"))
READ_ONLY = Difference("mount", "/srv", Item("/dev/b ext4 rw"), Item("/dev/b ext4 ro"))


def verdict_of(changes: dict[str, Any]) -> Verdict:
    return run_checks.diagnose(facts_of(Case("", "", "", changes)))


def first(changes: dict[str, Any]) -> Finding:
    result = verdict_of(changes).root_cause
    assert result is not None
    assert result.finding is not None
    return result.finding


@pytest.mark.parametrize(
    ("fault", "others", "cause", "fix"),
    [
        (NO_NAMES, (SOURCE, OTHER_PORT, UPGRADE), OVER_TLS, "tls.conf && systemctl restart"),
        (
            CLOSED | container(),
            (OTHER_PORT, OVER_TLS),
            THIS_PORT,
            "-D INPUT -p tcp -m tcp --dport 8",
        ),
        (
            {"try.disks": failed("write to /srv/www as container web", "Read-only file system")},
            (Difference("mount", "/mnt", None, Item("/dev/c ext4 rw")),),
            READ_ONLY,
            "mount -o remount,rw /srv",
        ),
        (
            {"try.disks": failed("write to /srv/www as container web", "Permission denied")},
            (),
            Difference("mount", "/srv", Item("/dev/b ext4 rw"), Item("/dev/b ext4 rw,noexec")),
            "mount -o remount,bind,rw,exec /srv",
        ),
        (
            container(state="restarting", restarts=3, mounts={"/conf": "/etc/web"}),
            (OTHER_PORT, READ_ONLY),
            new_file("/etc/web/site.conf", "listen\n"),
            "/etc/web/site.conf",
        ),
    ],
    ids=["of-its-topic", "names-its-port", "above-its-path", "noexec", "in-its-mount"],
)
def test_a_later_change_of_the_same_thing_goes_before_earlier_ones(
    fault: dict[str, Any], others: tuple[Difference, ...], cause: Difference, fix: str
) -> None:
    finding = first(fault | changed(*others, cause))
    assert cause.name in finding.evidence[0]
    assert fix in finding.fix[0]
    assert finding.confidence == "likely"


def test_of_two_alike_the_one_nearest_to_the_baseline() -> None:
    later = new_file("/etc/systemd/resolved.conf.d/try.conf", "[Resolve]\n")
    assert "tls.conf" in first(NO_NAMES | changed(OVER_TLS, later)).fix[0]


def test_what_cannot_have_caused_it_is_neither_named_nor_reverted() -> None:
    lets_in = new_rule("INPUT -p tcp -m tcp --dport 8080 -j ACCEPT")
    finding = first(CLOSED | container() | changed(lets_in, SOURCE, UPGRADE))
    assert not [line for line in finding.evidence if line.startswith("changed")]
    assert finding.fix == ()


def test_a_file_that_a_unit_read_only_at_its_next_start() -> None:
    file = new_file("/etc/containerd/config.toml", 'disabled_plugins = ["cri"]\n')
    down = failed_unit("containerd.service", "failed to load TOML from /etc/containerd/config.toml")
    facts = down | changed(OVER_TLS, file, earlier=True)
    facts["changes"]["since"] = changed(OTHER_PORT)["changes"]["since"]
    finding = first(facts)
    assert "--revert /etc/containerd/config.toml && systemctl restart" in finding.fix[0]


def test_a_change_that_only_can_have_ended_a_daemon_is_reported_and_not_reverted() -> None:
    finding = first(failed_unit("containerd.service", "panic") | changed(OTHER_PORT))
    assert OTHER_PORT.name in finding.evidence[0]
    assert "iptables" not in " ".join(finding.fix)


def test_all_that_a_finding_names_is_reverted_and_files_first() -> None:
    gone = Difference("mount", "/srv", Item("/dev/b ext4 rw"), None)
    before = Item("644 0:0 0a", detail="/dev/a / ext4\n/dev/b /srv ext4\n")
    fstab = Difference("file", "/etc/fstab", before, Item("644 0:0 0b", detail="/dev/a / ext4\n"))
    fix = first({"try.disks": failed("mount /srv", "none")} | changed(gone, fstab)).fix
    assert fix[0].endswith("--revert /etc/fstab")
    assert fix[1] == "mountpoint -q /srv || mount /srv"


def test_a_route_that_was_replaced_is_deleted_before_the_old_one_is_added() -> None:
    old, new = "default via 10.0.0.1", "default via 10.0.0.9"
    routes = (Difference("route", old, Item(), None), Difference("route", new, None, Item()))
    assert first(NO_NAMES | changed(*routes)).fix == (f"ip route del {new}", f"ip route add {old}")


def test_a_change_is_matched_by_its_data_and_not_by_its_wording() -> None:
    facts = CLOSED | container() | changed(OTHER_PORT, THIS_PORT)
    fix = first(facts).fix
    for change in facts["changes"]["since"]:
        change["sentence"] = f"any wording about {change['name']}"
    assert first(facts).fix == fix
    assert "8080" in fix[0]


def correlated(finding: Finding, change: Difference) -> Finding:
    """Return a finding of use.tasks on server1, after this one change."""
    result = Result(Check("use.tasks", "use", "", lambda _: ()), "fail", finding)
    facts = Facts({"host.name": "server1", **changed(change)}, {})
    [result] = correlate.with_changes(Verdict((result,)), facts).results
    assert result.finding is not None
    return result.finding


@pytest.mark.parametrize(
    ("service", "fix", "nodes", "is_reverted"),
    [
        pytest.param("web", ("docker service rollback web",), (), False, id="has-its-own-fix"),
        pytest.param("web", (), ("worker1",), False, id="fails-on-another-node"),
        pytest.param("web", (), ("server1.example.net",), True, id="fails-here-without-a-fix"),
        pytest.param("", ("docker start web",), (), True, id="is-not-about-a-service"),
    ],
)
def test_a_service_keeps_its_advice(
    service: str, fix: tuple[str, ...], nodes: tuple[str, ...], is_reverted: bool
) -> None:
    own = Finding(cause="cannot write to /srv/www", service=service, fix=fix, nodes=nodes)
    finding = correlated(own, READ_ONLY)
    assert finding.fix == (("mount -o remount,rw /srv", *fix) if is_reverted else fix)
    assert finding.confidence == ("likely" if is_reverted else "proved")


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
    finding = correlated(Finding(cause=cause), Difference("package", package, Item("1"), None))
    assert bool(finding.evidence) == is_named


def test_one_change_is_one_finding() -> None:
    disks = {"worked": [], "failed": {"write to /srv/a": "no", "write to /srv/b": "no"}}
    results = verdict_of({"try.disks": disks} | changed(READ_ONLY)).results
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
def test_nobody_is_bothered_by(changes: dict[str, Any]) -> None:
    assert verdict_of(changes).outcome == "ok"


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
def test_what_is_under_way_is_waited_for(changes: dict[str, Any]) -> None:
    assert verdict_of(changes).outcome == "converging"


def test_what_is_drained_on_purpose_is_ok_and_reported() -> None:
    verdict = verdict_of(out_of_service("node", "server2", "drain", is_new=False))
    text = report.as_text(verdict, 200, 0.5, is_all=False, paint=report.Paint(is_on=False))
    assert text.startswith("OK ")
    assert "node server2 gets no tasks: it is drained in the Swarm since 20" in text


def test_the_line_that_requires_a_unit_is_not_reverted_if_the_fix_starts_that_unit() -> None:
    drop_in = "/etc/systemd/system/docker.service.d/vpn.conf"
    own = Finding(cause=f"it requires a.service ({drop_in})", fix=("systemctl start a.service",))
    check = Check("unit.docker", "unit", "", lambda _: ())
    facts = facts_of(Case("", "", "", changed(new_file(drop_in, "[Unit]\nRequires=a.service\n"))))

    def fix_of(finding: Finding) -> tuple[str, ...]:
        [result] = correlate.with_changes(Verdict((Result(check, "fail", finding),)), facts).results
        assert result.finding is not None
        return result.finding.fix

    assert "--revert" in fix_of(own)[0]
    assert fix_of(replace(own, is_fix_complete=True)) == own.fix
