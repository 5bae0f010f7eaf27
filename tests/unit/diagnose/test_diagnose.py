"""Every check of `diagnose`, on facts of healthy and of broken nodes."""

from __future__ import annotations

import functools
import importlib
import json
import pkgutil
import re
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from nodeagent.agent.role import ROLE_STEP
from nodeagent.agent.step_order import STEPS
from nodeagent.core import paths
from nodeagent.core.wrap_text import wrap_command
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.checks import CHECKS, SOURCES
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.judge import judge
from nodeagent.diagnose.steps import STEP_LAYERS
from nodeagent.diagnose.units import units
from nodeagent.shared.findings import (
    LAYERS,
    LOSS_CHECKS,
    Check,
    Facts,
    Finding,
    NotKnownError,
    Verdict,
)
from nodeagent.shared.fixes import safe
from nodeagent.shared.records import drain_records
from nodeagent.shared.reports import diagnose_report
from tests.unit.diagnose import cases
from tests.unit.diagnose.cases import GONE, NOW, Case
from tests.unit.diagnose.cases.consul import (
    ELECTION,
    alter,
    down,
    elections,
    file,
    log,
    member,
    trio,
)
from tests.unit.diagnose.cases.engine import DEAD, NO_RULES, fresh, options, plus
from tests.unit.diagnose.cases.swarm import node as swarm_node
from tests.unit.diagnose.cases.units import STOPPED, S, step, stuck, unit
from tests.unit.diagnose.probes import FakeProbes

GOLDEN = Path(__file__).parents[2] / "golden"
SCHEMA = json.loads((GOLDEN.parents[1] / "docs/diagnose.schema.json").read_text("utf-8"))
ALL: tuple[Case, ...] = tuple(
    case
    for module in pkgutil.iter_modules(cases.__path__)
    for case in importlib.import_module(f"tests.unit.diagnose.cases.{module.name}").CASES
)


def healthy(role: str = "server") -> Facts:
    """The facts of a healthy lab machine, as `diagnose --bundle` records them."""
    return Facts.load(json.loads((GOLDEN / f"facts.{role}.json").read_text("utf-8")))


def facts_of(case: Case) -> Facts:
    facts = healthy(case.role)
    for source, change in case.changes.items():
        if change is GONE:
            facts.unknown[source] = "no answer within 0.5 s"
            facts.sources.pop(source, None)
        else:
            facts.sources[source] = change(facts.sources[source]) if callable(change) else change
    return Facts.load(json.loads(json.dumps(facts.dump())))


def verdict_with(changes: dict[str, Any]) -> Verdict:
    return diagnose.diagnose(facts_of(Case("", "", "", changes)))


@functools.cache
def judged(case: Case) -> tuple[Facts, Verdict]:
    """Return the facts of a case and the verdict on them, which tests share and must not change."""
    facts = facts_of(case)
    return facts, diagnose.diagnose(facts)


@pytest.mark.parametrize("role", ["server", "worker", "classic"])
def test_a_healthy_node_has_no_findings(role: str) -> None:
    verdict = diagnose.diagnose(healthy(role))
    assert verdict.root_cause is None, diagnose_report.headline(verdict)
    assert verdict.outcome == "ok", [each for each in verdict.results if each.status == "unknown"]


def test_a_paused_node_is_reported_as_paused_and_not_blamed() -> None:
    facts = healthy("server")
    said = "paused since 2026-12-17 16:24:32 UTC by root; nothing is due: manager in Swarm 6jvs"
    services = dict(facts["consul.led"]["services"])
    for name in ("nodeagent:nodeagent", "nodeagent:docker-engine"):
        services[name] = {**services[name], "status": "critical", "output": said}
    facts.sources["consul.led"] = {**facts["consul.led"], "services": services}
    facts.sources["status"] = {**facts["status"], "state": "paused", "paused": said}
    verdict = diagnose.diagnose(facts)
    assert verdict.outcome == "ok"
    [paused] = [each for each in verdict.results if each.check.id == "ag.paused"]
    assert paused.status == "info"


def test_a_report_on_the_volumes_that_is_due_is_nothing_to_wait_for() -> None:
    facts = healthy("server")
    facts.sources["steps"] = [step("locations", "due", "report") | {"code": "report-due"}]
    assert diagnose.diagnose(facts).outcome == "ok"
    facts.sources["steps"] = [step("locations", "due", "label a node")]
    assert diagnose.diagnose(facts).outcome == "converging"


def test_a_node_that_is_drained_for_its_updates_is_not_blamed() -> None:
    facts = healthy("server")
    for node in facts["swarm.nodes"]:
        node["availability"] = "drain"
    assert diagnose.diagnose(facts).outcome == "ok", "Docker's manual recommends that"
    for node in facts["swarm.nodes"]:
        node["held_for"] = drain_records.MANUAL
    assert diagnose.diagnose(facts).outcome == "warn"
    message = "this node's tasks to move to others, before it is updated"
    facts.sources["steps"] = [step("updates", "waiting", message)]
    assert diagnose.diagnose(facts).outcome == "ok"


@pytest.mark.parametrize("case", ALL, ids=lambda case: f"{case.check}-{case.name}")
def test_the_first_finding_is_the_cause(case: Case) -> None:
    _, verdict = judged(case)
    found = [each for each in verdict.results if each.finding and each.check.id == case.check]
    assert found, diagnose_report.headline(verdict)
    assert any(case.cause_text in each.finding.cause for each in found if each.finding), found
    if found[0].status not in ("info", "converging"):
        assert verdict.root_cause.check.id == case.check, diagnose_report.headline(verdict)


@pytest.mark.parametrize("check", LOSS_CHECKS)
def test_a_fault_of_the_data_comes_before_any_other_failure(check: str) -> None:
    [stray] = [each for each in ALL if each.check == check]
    hosts = [each for each in ALL if each.check.startswith("host.") and each.role == "server"]
    other = next(each for each in hosts if judged(each)[1].outcome == "fail")
    first = diagnose.diagnose(facts_of(replace(other, changes=other.changes | stray.changes)))
    assert first.root_cause.check.id == check


@pytest.mark.parametrize(
    "check", ["consul.quorum", "consul.bootstrap", "consul.members", "consul.split"]
)
def test_a_single_check_is_not_ok_without_what_it_requires(check: str) -> None:
    [case] = [each for each in ALL if each.name == "refused" and each.check == "consul.http"]
    verdict = diagnose.diagnose(facts_of(case), only=[check])
    assert [result.status for result in verdict.results] == ["fail", "skipped"]
    assert verdict.results[1].reason == "consul.http"
    on_healthy_node = diagnose.diagnose(healthy("server"), only=[check])
    assert [result.check.id for result in on_healthy_node.results] == [check]


def test_what_an_engine_has_started_with_is_not_called_impossible() -> None:
    for written, outcome in ((1.0, "ok"), (4e9, "fail")):
        odd = {"log-driver": "syslogs"}
        facts = facts_of(Case("", "", "", {"engine.file": plus(options=odd, mtime_s=written)}))
        assert diagnose.diagnose(facts, only=["eng.cfg.logopts"]).outcome == outcome


@pytest.mark.parametrize(("reloaded_s", "outcome"), [(50, "ok"), (200, "warn")])
def test_an_engine_that_was_reloaded_has_read_its_file(reloaded_s: float, outcome: str) -> None:
    """A hundred seconds after it was changed, and long after that was in the log's last lines."""
    clock = healthy()["clock"]
    at = f"{(clock['uptime_s'] - reloaded_s) * 1e6:.0f}"
    changes = {
        "engine.file": lambda found: {**options(mtu=1400)(found), "mtime_s": clock["now"] - 100},
        "units": unit("docker.service", StateChangeTimestampMonotonic=at),
    }
    facts = facts_of(Case("", "", "", changes))
    assert diagnose.diagnose(facts, only=["eng.cfg.drift"]).outcome == outcome


@pytest.mark.parametrize(
    "options",
    [{"default_stop_timeout": 5}, {"quantum": 1}, {"mtu": "auto"}, {"log_level": "whisper"}],
)
def test_options_that_the_engine_takes_are_not_blamed_for_its_end(options: dict[str, Any]) -> None:
    """Whatever our tables know: its own program was asked."""
    died = {
        **DEAD,
        "engine.program": plus(version="30.1.0", refusal=""),
        "engine.file": fresh(**options),
    }
    results = diagnose.diagnose(facts_of(Case("", "", "", died)), only=["eng.cfg.*"]).results
    assert [each.check.id for each in results if each.status == "fail"] == []


@pytest.mark.parametrize("backend", ["nftables", "nftables+firewalld"])
def test_an_engine_with_nftables_needs_no_chains_in_iptables(backend: str) -> None:
    changes = {"engine.info": plus(firewall=backend), "engine.firewall": NO_RULES}
    facts = facts_of(Case("", "", "", changes))
    assert diagnose.diagnose(facts, only=["eng.iptables"]).outcome == "ok"


@pytest.mark.parametrize("case", ALL, ids=lambda case: f"{case.check}-{case.name}")
def test_findings_explain_checks_that_there_are(case: Case) -> None:
    _, verdict = judged(case)
    for result in verdict.results:
        for name in result.finding.explains if result.finding else ():
            assert diagnose.find_checks(name), name


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        (trio(1), "consul.quorum"),
        ({"units": unit(S, **STOPPED), "units.logs": {S: []}}, "unit.systemengine"),
    ],
)
def test_an_agent_that_waits_for_consul_is_no_second_failure(
    changes: dict[str, Any], cause: str
) -> None:
    waits = stuck("waiting", state="waiting", sentence="Consul's quorum: 1 of 3 servers are alive")
    verdict = diagnose.diagnose(facts_of(Case("", "", "", {**changes, **waits})))
    assert [each.check.id for each in verdict.results if each.status == "fail"] == [cause]


@pytest.mark.parametrize(
    ("spec", "advice"),
    [
        ({"problem": "any wording", "is_missing": True}, "`nodeagent install`"),
        ({"problem": "consul.archive is not there"}, "sudoedit "),
    ],
    ids=["missing", "invalid"],
)
def test_only_a_missing_spec_is_to_be_installed(spec: dict[str, Any], advice: str) -> None:
    [result] = diagnose.diagnose(Facts({"spec": spec}, {}), only=["run.spec"]).results
    assert str((result.finding.fix or result.finding.evidence)[0]).startswith(advice)


def test_every_check_has_a_case_that_fails_it() -> None:
    assert {check.id for check in CHECKS} - {case.check for case in ALL} == set()
    assert len({(case.check, case.name) for case in ALL}) == len(ALL)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.id)
def test_every_check_has_a_page_and_a_layer(check: Check) -> None:
    page = diagnose.check_page(check)
    heading, _, text = page.partition("\n\n")
    assert heading == f"# {check.id}"
    assert 10 <= len(text.split()) <= 100, "a paragraph or two beyond what the finding says"
    assert max(len(line) for line in page.splitlines()) <= 100
    assert check.layer in LAYERS
    assert re.fullmatch(r"[a-z]+(\.[a-z0-9]+)+", check.id)
    assert len(check.description) <= 60


def test_the_page_has_only_the_list_of_checks() -> None:
    headings = re.findall("^### (.*)", diagnose.CHECKS_PAGE.read_text("utf-8"), re.MULTILINE)
    assert sorted(headings) == sorted(check.id for check in CHECKS)


def test_ids_are_unique_and_what_is_required_comes_first() -> None:
    ids = [check.id for check in CHECKS]
    assert len(set(ids)) == len(ids)
    assert [LAYERS.index(check.layer) for check in CHECKS] == sorted(
        LAYERS.index(check.layer) for check in CHECKS
    )
    for at, check in enumerate(CHECKS):
        assert set(check.requires) <= set(ids[:at]), check.id
    assert len({source.name for source in SOURCES}) == len(SOURCES)


def test_no_check_crashes_on_any_single_fact_that_is_missing_or_null() -> None:
    for role in ("server", "worker", "classic"):
        facts = healthy(role)
        for source in facts:
            others = {name: value for name, value in facts.sources.items() if name != source}
            verdict = diagnose.diagnose(Facts(others, {**facts.unknown, source: "no answer"}))
            assert [each for each in verdict.results if each.status == "crash"] == [], source
            for empty in (None, {}, []):
                diagnose.diagnose(Facts({**others, source: empty}, facts.unknown))


@pytest.fixture(scope="module")
def valid_entries() -> set[str]:
    """The entries of `checks` that have been validated: most are the same in all cases."""
    return set()


@pytest.mark.parametrize("case", ALL, ids=lambda case: f"{case.check}-{case.name}")
def test_json_is_as_its_schema_says(case: Case, valid_entries: set[str]) -> None:
    facts, verdict = judged(case)
    said = json.loads(json.dumps(diagnose_report.as_json(verdict, facts, 0.1)))
    said["checks"] = [entry for entry in said["checks"] if repr(entry) not in valid_entries]
    jsonschema.Draft202012Validator(SCHEMA).validate(said)
    valid_entries.update(map(repr, said["checks"]))


@pytest.mark.parametrize("case", ALL, ids=lambda case: f"{case.check}-{case.name}")
@pytest.mark.parametrize("is_all", [False, True])
def test_text_fits_a_terminal(case: Case, is_all: bool) -> None:
    """Except for long words, such as paths and quoted programs, which cannot be folded."""
    plain = diagnose_report.Paint(is_on=False)
    _, verdict = judged(case)
    said = diagnose_report.as_text(verdict, 80, 0.1, is_all=is_all, paint=plain).splitlines()
    wide = [line for line in said if len(line) > 80 and not re.fullmatch(' +".*"', line)]
    assert [line for line in wide if max(map(len, line.split())) < 40] == []
    assert said[0].startswith(diagnose_report.OUTCOME_LABELS[verdict.outcome])
    assert f"\n{len(verdict.results)} checks in 0.1 s" in "\n".join(said[-3:])


def test_a_wrapped_command_is_the_same_for_the_shell() -> None:
    findings = [result.finding for case in ALL for result in judged(case)[1].results]
    commands = {str(line) for each in findings if each for line in (*each.fix, *each.look)}
    commands.add("""echo "$(printf "%s and %s" 'a  # b' "c  d  e  f  g  h  i")" it\\ is  # 'x' y""")

    def as_bash_reads(texts: list[str]) -> str:
        script = 'for text; do eval "f() { :\n$text\n}" && declare -f f; done; :'
        bash = ["bash", "-c", script, "bash", *texts]
        return subprocess.run(bash, capture_output=True, text=True, check=True).stdout

    wrapped = ["\n".join(wrap_command(each, 40, "  ")) for each in sorted(commands)]
    assert as_bash_reads(wrapped) == as_bash_reads(sorted(commands)) != ""


@pytest.mark.parametrize("case", ALL, ids=lambda case: f"{case.check}-{case.name}")
def test_commands_lose_no_data_but_logs_and_causes_are_short(case: Case) -> None:
    _, verdict = judged(case)
    for result in verdict.results:
        if result.finding is not None:
            assert len(result.finding.cause) <= 160, result.finding.cause
            assert not result.finding.cause.endswith(".")
            assert result.finding.risk != "loses-data" or result.check.id == "host.disk.space"
            for command in map(str, result.finding.fix):
                assert not re.search(r"rm -r|force-new-cluster|leave --force|peers\.json", command)
                # A size that was not measured can cut off a node whose network carries less.
                is_measured = result.check.id == "host.net.size"
                assert is_measured or not re.search(r"ip link set .* mtu", command)


def yields(*findings: Finding) -> Any:
    return lambda _: iter(findings)


def verdict_of(*checks: Check, **sources: Any) -> Verdict:
    return judge(checks, Facts(sources, {}))


def test_what_is_skipped_or_explained_stays_in_the_report() -> None:
    down = Check("a.down", "unit", "", yields(Finding(cause="down", explains=("c.*",))))
    needs = Check("b.needs", "consul", "", yields(Finding(cause="empty")), requires=("a.down",))
    next_ = Check("b.next", "consul", "", yields(), requires=("b.needs",))
    follows = Check("c.follows", "swarm", "", yields(Finding(cause="follows")))
    second = Check("d.second", "swarm", "", yields(Finding(cause="on its own")))
    verdict = verdict_of(down, needs, next_, follows, second)
    assert [(each.status, each.reason) for each in verdict.results] == [
        ("fail", ""),
        ("skipped", "a.down"),
        ("skipped", "a.down"),
        ("explained", "a.down"),
        ("fail", ""),
    ]
    assert verdict.root_cause.check is down


def test_only_the_cause_keeps_its_fix() -> None:
    cause = Finding(cause="down", fix=(safe("start it"),), explains=("b.*",))
    effect = Finding(cause="follows", fix=(safe("pin it"),))
    checks = (Check("a.down", "unit", "", yields(cause)), Check("b.x", "use", "", yields(effect)))
    fixes = [each.finding.fix for each in verdict_of(*checks).results if each.finding]
    assert fixes == [(safe("start it"),), ()]


def test_of_two_that_explain_each_other_the_exact_one_is_the_cause() -> None:
    broad = Check("a.down", "unit", "", yields(Finding(cause="down", explains=("b.*",))))
    exact = Check("b.why", "engine", "", yields(Finding(cause="why", explains=("a.down",))))
    assert [each.status for each in verdict_of(broad, exact).results] == ["explained", "fail"]
    both = Check("b.why", "engine", "", yields(Finding(cause="why", explains=("a.*",))))
    assert [each.status for each in verdict_of(broad, both).results] == ["fail", "explained"]


def test_a_long_cause_is_cut_and_its_end_is_in_the_evidence_once() -> None:
    cause = f"{'word ' * 50}and the reason"
    for evidence in ((), (f"its log: {cause}",)):
        check = Check("a.long", "host", "", yields(Finding(cause=cause, evidence=evidence)))
        [result] = verdict_of(check).results
        assert len(result.finding.cause) <= 200
        assert result.finding.evidence == (evidence or (cause,))


def test_a_warning_hides_no_failure() -> None:
    warning = yields(Finding(cause="odd", severity="warn", explains=("b.*",)))
    failure = Check("b.fails", "unit", "", yields(Finding(cause="fails")))
    verdict = verdict_of(Check("a.odd", "host", "", warning), failure)
    assert [each.status for each in verdict.results] == ["warn", "fail"]


def test_a_crash_is_a_finding_and_hides_nothing() -> None:
    def crash(_: Facts) -> Any:
        raise ZeroDivisionError("never")

    broken = Check("a.crash", "host", "", crash)
    wrong = Check("b.wrong", "unit", "", yields(Finding(cause="wrong")))
    verdict = verdict_of(broken, wrong)
    assert [each.status for each in verdict.results] == ["crash", "fail"]
    assert verdict.root_cause.check is wrong
    assert verdict_of(broken).outcome == "fail"


def test_what_cannot_be_seen_is_unknown() -> None:
    def needs(facts: Facts) -> Any:
        yield Finding(cause=str(facts["absent"]))

    verdict = verdict_of(Check("a.needs", "host", "", needs))
    assert [each.status for each in verdict.results] == ["unknown"]
    assert verdict.outcome == "incomplete"
    with pytest.raises(NotKnownError, match="was not collected"):
        Facts({}, {})["absent"]


def test_a_node_that_is_coming_up_may_fail_a_post_startup_check() -> None:
    late = Check("a.late", "consul", "", yields(Finding(cause="no leader")), is_post_startup=True)
    full = Check("b.full", "host", "", yields(Finding(cause="full")))
    coming = {"progress": {"is_coming_up": True, "waits_for": "a leader"}}
    assert verdict_of(late, **coming).outcome == "converging"
    assert diagnose_report.headline(verdict_of(late, **coming)) == "WAITING for a leader"
    assert verdict_of(late, full, **coming).outcome == "fail"


def test_pending_work_of_a_new_nodes_agent_is_no_failure() -> None:
    no_config = Check("a.config", "consul", "", yields(Finding(cause="no consul.json")))
    full = Check("b.full", "host", "", yields(Finding(cause="full")))
    masked = Check("c.masked", "unit", "", yields(Finding(cause="masked", is_persistent=True)))
    coming = {"is_coming_up": True, "waits_for": "the agent"}
    agent = {paths.AGENT_UNIT: {"ActiveState": "active"}}

    def outcome(check: Check, state: str, **progress: Any) -> str:
        steps = [{"name": "dns", "state": state, "sentence": "", "fix": ""}]
        facts = {"progress": {**coming, **progress}, "steps": steps, "units": agent}
        return verdict_of(check, **facts).outcome

    assert outcome(no_config, "due") == "converging"
    assert outcome(no_config, "done") == "fail"
    assert outcome(no_config, "blocked") == "fail"
    assert outcome(no_config, "due", is_coming_up=False) == "fail"
    assert outcome(full, "due") == "fail", "no step of the agent's comes before it"
    assert outcome(masked, "due") == "fail", "it is persistent"


def test_what_the_agent_repairs_in_its_next_round_is_no_failure_yet() -> None:
    """All steps were done in its status. A systemd file is gone, and with it containers' DNS."""
    silent = Check("a.dns", "engine", "", yields(Finding(cause="no answer")))
    full = Check("b.full", "host", "", yields(Finding(cause="full")))

    def outcome(
        check: Check, now: str, seen: str, active: str = "active", name: str = "dns"
    ) -> str:
        steps = [{"name": name, "state": now, "sentence": "write a file", "fix": ""}]
        units = {paths.AGENT_UNIT: {"ActiveState": active}}
        status = {"steps": {name: {"state": seen, "sentence": ""}}}
        return verdict_of(check, steps=steps, units=units, status=status).outcome

    assert outcome(silent, "due", "done") == "converging"
    assert outcome(silent, "due", "failing") == "fail", "it has tried"
    assert outcome(silent, "done", "done") == "fail"
    assert outcome(silent, "due", "done", active="failed") == "fail", "nobody will do it"
    assert outcome(full, "due", "done") == "fail", "it does not follow from that"
    assert outcome(silent, "due", "done", name="banner") == "fail", "a step of no layer"


def test_an_engines_old_pid_file_is_removed_where_its_number_is_another_programs(
    tmp_path: Path,
) -> None:
    file = tmp_path / "docker.pid"
    refusal = f"pid file found, ensure docker is not running or delete {file}"

    def is_left(*program: str) -> bool:
        with subprocess.Popen(program, stdin=subprocess.PIPE) as process:
            file.write_text(str(process.pid))
            for command in units.remedy_commands(refusal, ""):
                subprocess.run(["sh", "-c", command.command], check=False)
            process.communicate()
        return file.exists()

    assert is_left("sh", "-c", "read line", "dockerd")
    assert not is_left("cat")


@pytest.mark.parametrize(
    "line", ["write /x: no space left on device", "Unable to locate executable '/x': No such file"]
)
def test_no_advice_takes_an_owners_drop_in_away(line: str) -> None:
    """A proxy's settings stand in one, for example, and are rarely why an Engine does not run."""
    drop_in = "/etc/systemd/system/docker.service.d/http-proxy.conf"

    def failed(units: dict[str, Any]) -> dict[str, Any]:
        state = {"ActiveState": "failed", "Result": "exit-code", "DropInPaths": drop_in}
        return units | {paths.ENGINE_UNIT: units[paths.ENGINE_UNIT] | state}

    changes = {"units": failed, "units.logs": {paths.ENGINE_UNIT: [line]}}
    first = verdict_with(changes).root_cause
    assert first.check.id == "unit.docker"
    assert drop_in not in first.finding.cause
    assert not any(fix.command.startswith("mv ") for fix in first.finding.fix)


def test_a_consul_that_does_not_start_is_judged_by_its_last_start() -> None:
    """The cause of its earlier exit has been fixed."""
    keyring = 'Error starting agent: error="Failed to configure keyring: invalid character"'
    certificate = "Error loading TLS configuration: failed to find any PEM data in certificate"
    consul = down(f"==> {certificate}")
    log = consul["consul.log"]
    entries = [{**log["entries"][0], "text": keyring, "at": log["last"] - 40}, *log["entries"]]
    changes = {**consul, "consul.log": {**log, "entries": entries}}
    first = verdict_with(changes).root_cause
    assert "PEM" in first.finding.cause, first.finding


def test_only_a_node_that_gossip_does_not_know_is_to_be_removed() -> None:
    def fix(**values: str) -> tuple[str, ...]:
        facts = facts_of(Case("", "", "", swarm_node(state="down", **values)))
        cause = diagnose.diagnose(facts, only=["swarm.nodes"]).root_cause
        return tuple(fix.command for fix in cause.finding.fix)

    assert fix() == ()
    assert [command.strip() for command in fix(name="lost")] == [
        "nodeagent remove demo lost --destroyed"
    ]


def test_a_machine_that_was_renamed_is_no_failed_member() -> None:
    def is_blamed(address: str) -> bool:
        other = {**member(1, "failed"), "name": "other", "address": address}
        changes = {"consul.agent": lambda old: {**old, "members": [*old["members"], other]}}
        results = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.members"])
        return results.outcome != "ok"

    agent = facts_of(Case("", "", "", {}))["consul.agent"]
    [living, *_] = [each for each in agent["members"] if each["status"] == "alive"]
    assert not is_blamed(living["address"])
    assert is_blamed("10.10.99.99")


def test_what_kept_consul_from_starting_is_over_when_it_was_restarted() -> None:
    """It does not answer yet, and says nothing: the last error is the one before."""
    keyring = 'Error starting agent: error="Failed to configure keyring: invalid character"'
    consul = down(f"==> {keyring}", status="running")
    log = {**consul["consul.log"], "is_up": True}

    def is_blamed(**status: int) -> bool:
        changes = {**consul, "consul.log": log, "consul.status": alter(**status)}
        results = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.disk"])
        return results.outcome == "fail"

    assert is_blamed(restarts=3, age_s=1)
    assert not is_blamed(restarts=0, age_s=1)


def test_a_unit_that_systemd_is_about_to_start_is_not_blamed() -> None:
    """That is the case for a moment while somebody restarts it."""

    def outcome(**changes: str) -> str:
        state = unit(paths.ENGINE_UNIT, StateChangeTimestampMonotonic="9999000000", **changes)
        found = {"units": state, "units.logs": {paths.ENGINE_UNIT: []}, "clock": at_10_000_s}
        return diagnose.diagnose(facts_of(Case("", "", "", found)), only=["unit.docker"]).outcome

    def at_10_000_s(clock: dict[str, Any]) -> dict[str, Any]:
        return {**clock, "uptime_s": 10_000.0}

    assert outcome(**STOPPED, Job="812") == "converging"
    assert outcome(**STOPPED) == "fail"


def test_what_the_agent_is_about_to_write_is_not_missed_yet() -> None:
    missing = down("==> no file") | file(
        config={"problem": "is not there", "values": {}, "strange": []}
    )
    to_come = {"name": "consul", "state": "held", "sentence": "after dns", "fix": ""}

    def outcome(*steps: dict[str, str], **agent: bool) -> str:
        changes = {**missing, "steps": list(steps), "agent": lambda facts: {**facts, **agent}}
        results = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.config"])
        return results.outcome

    assert outcome(to_come) == "converging"
    assert outcome(to_come, is_paused=True) == "fail"
    assert outcome({**to_come, "state": "done"}) == "fail"
    # On a busy machine, the time for the steps has run out before this one was asked.
    late = {"name": "", "state": "unknown", "sentence": "no answer", "fix": ""}
    assert outcome({**to_come, "name": "identity", "state": "done"}, late) == "converging"
    # Nor has systemd answered, so that nothing is known of the agent but that the boot is young.
    boot = {"progress": {"is_coming_up": True, "waits_for": "systemd"}, "units": GONE}
    busy = facts_of(Case("", "", "", {**missing, **boot, "steps": [late]}))
    assert diagnose.diagnose(busy, only=["consul.config"]).outcome == "converging"


@pytest.mark.parametrize(("name", "outcome"), [("room", "ok"), ("services", "converging")])
def test_a_new_image_is_nothing_to_wait_for(name: str, outcome: str) -> None:
    due = {"name": name, "state": "due", "sentence": "note something", "fix": ""}
    case = Case("", "", "", {"steps": [due]})
    assert diagnose.diagnose(facts_of(case)).outcome == outcome


def test_a_port_that_answers_again_is_not_blamed_by_an_old_health_check_of_consuls() -> None:
    refused = "dial tcp 10.10.0.11:2377: connect: connection refused"
    critical = {"nodeagent:swarm-manager": {"status": "critical", "output": refused}}
    listener = {
        "protocol": "tcp",
        "address": "::",
        "port": 2377,
        "program": "dockerd",
        "pid": 1,
        "unit": "",
    }

    def causes(*listeners: dict[str, Any]) -> list[str]:
        changes = {
            "consul.led": alter(services=lambda old: {**old, **critical}),
            "net.ports": list(listeners),
        }
        results = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.services"])
        return [result.finding.cause for result in results.results if result.finding]

    assert causes(listener) == []
    assert "swarm-manager of this node is critical in Consul" in causes()[0]


def test_what_consul_said_before_it_was_repaired_is_over() -> None:
    said = log("agent: failed to configure keyring: unexpected end of JSON input", ago_s=30)

    def outcome(age_s: int) -> str:
        changes = {**said, "consul.status": alter(age_s=age_s)}
        return diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.disk"]).outcome

    assert outcome(age_s=40) == "fail"
    assert outcome(age_s=20) == "ok"


def test_restarts_of_consul_are_no_elections_that_somebody_called() -> None:
    changes = {"consul.log": alter(entries=[elections(ELECTION)])}
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.elections"])
    assert verdict.outcome == "ok"


@pytest.mark.parametrize(
    ("ages_s", "is_blamed"),
    [
        pytest.param((10, 8, 6, 4, 2), True, id="it-still-asks"),
        pytest.param((48, 46, 44, 42, 40), False, id="it-has-moved"),
        pytest.param((190, 45, 43, 42, 40), False, id="it-has-moved-and-then-left"),
        pytest.param((400, 300, 200, 100, 40), True, id="five-elections"),
    ],
)
def test_repeated_requests_for_votes_are_blamed_only_while_they_last(
    ages_s: tuple[int, ...], is_blamed: bool
) -> None:
    """The real Consul asks every second or two while it has no leader."""
    entry = elections(f"{ELECTION}10.10.0.12:8300")
    entry["times"] = [NOW - age_s for age_s in ages_s]
    changes = {"consul.log": alter(entries=[entry])}
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.elections"])
    assert (verdict.outcome != "ok") == is_blamed


@pytest.mark.parametrize(("is_installing", "outcome"), [(True, "converging"), (False, "fail")])
def test_an_engine_that_apt_has_yet_to_install_is_waited_for(
    is_installing: bool, outcome: str
) -> None:
    changes = {
        "units": unit("docker.service", LoadState="not-found", ActiveState="inactive"),
        "progress": {"is_coming_up": True, "waits_for": "apt", "is_installing": is_installing},
    }
    assert verdict_with(changes).outcome == outcome


def test_every_step_has_a_layer() -> None:
    assert set(STEP_LAYERS) == {step.name for step in (*STEPS, ROLE_STEP)}
    assert set(STEP_LAYERS.values()) <= set(LAYERS)


@pytest.mark.parametrize(("age_s", "outcome"), [(0.3, "converging"), (60, "fail")])
def test_a_consul_that_is_restarted_may_refuse_for_a_moment(age_s: float, outcome: str) -> None:
    agent = {"http": "refused", "listener": {}, "unit_age_s": age_s}
    facts = facts_of(Case("", "", "", {"consul.agent": agent, "consul.led": {}}))
    assert diagnose.diagnose(facts).outcome == outcome


@pytest.mark.parametrize(("others", "outcome"), [((), "converging"), (("failed",) * 2, "fail")])
def test_a_server_that_has_just_started_has_met_nobody_yet(
    others: tuple[str, ...], outcome: str
) -> None:
    members = [member(number, status) for number, status in enumerate(("alive", *others), 1)]
    changes = trio(1)
    changes["consul.agent"] |= {"members": members, "unit_age_s": 0.3}
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.quorum"])
    assert verdict.outcome == outcome


@pytest.mark.parametrize("is_server", [True, False])
@pytest.mark.parametrize(("ready_s", "outcome"), [(None, "converging"), (9.0, "fail")])
def test_a_new_node_that_was_ready_does_not_wait_for_failed_servers(
    is_server: bool, ready_s: float | None, outcome: str
) -> None:
    changes = trio(1)
    agent = changes["consul.agent"]
    agent["members"] = [member(1, "alive"), member(2, "failed"), member(3, "failed")]
    agent["self"] = {**agent["self"], "server": is_server}
    changes["status"] = plus(ready_s=ready_s)
    changes["progress"] = {"is_coming_up": True, "waits_for": "Consul's quorum"}
    assert verdict_with(changes).outcome == outcome


@pytest.mark.parametrize(("third", "is_lost"), [("failed", True), ("alive", False)])
def test_a_lost_quorum_is_found_while_consul_does_not_describe_itself(
    third: str, is_lost: bool
) -> None:
    """Seen on a worker and on the last server, after two of three servers were switched off."""
    changes = trio(1)
    members = [member(1, "alive"), member(2, "failed"), member(3, third)]
    changes["consul.agent"] |= {"self": None, "errors": {"self": "timeout"}, "members": members}
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.quorum"])
    assert ("quorum is lost: 1 of 3" in diagnose_report.headline(verdict)) == is_lost


@pytest.mark.parametrize(("ago_s", "outcome"), [(20, "ok"), (80, "warn")])
def test_a_token_is_not_blamed_for_a_time_without_servers(ago_s: float, outcome: str) -> None:
    changes = log("agent: Coordinate update blocked by ACLs: accessorID=")
    gone = log('agent.client: RPC failed to server: error="No cluster leader"', ago_s=ago_s)
    changes["consul.log"]["entries"][:0] = gone["consul.log"]["entries"]
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes, "server")), only=["consul.acl"])
    assert verdict.outcome == outcome


def test_a_transient_fault_is_the_cause_of_a_failure_that_follows_from_it() -> None:
    transient = Finding(cause="another's file", is_transient=True, explains=("b.*",))
    file = Check("a.file", "consul", "", yields(transient))
    down = Check("b.down", "consul", "", yields(Finding(cause="does not start")))
    assert verdict_of(file).outcome == "converging"
    waiting = "WAITING for a transient fault to end: another's file"
    assert diagnose_report.headline(verdict_of(file)) == waiting
    assert diagnose_report.headline(verdict_of(file, down)) == "BROKEN a.file: another's file"


@pytest.mark.parametrize(("engine", "outcome"), [("activating", "converging"), ("active", "warn")])
def test_consul_may_miss_the_port_of_an_engine_that_starts(engine: str, outcome: str) -> None:
    refused = {"status": "critical", "output": "dial tcp 10.0.0.1:2377: connect: no answer"}
    changes = {
        "consul.led": alter(services={"nodeagent:swarm-manager": refused}),
        "units": unit(paths.ENGINE_UNIT, ActiveState=engine),
    }
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.services"])
    assert verdict.outcome == outcome


@pytest.mark.parametrize(
    ("check", "is_enough"), [("use.disks", False), ("consul.http", False), ("host.packages", True)]
)
def test_the_changes_are_waited_for_where_only_they_name_the_cause(
    check: str, is_enough: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine they come later than the failure."""
    facts = facts_of(next(case for case in ALL if case.check == check))
    facts.sources.pop("changes", None)
    answers = []

    def collect(_sources: object, _context: object, decide: Any) -> Facts:
        answers.append(decide(facts))
        return facts

    monkeypatch.setattr(diagnose, "collect", collect)
    diagnose.collect_facts(Context(FakeProbes()))
    assert answers == [is_enough]


@pytest.mark.parametrize(("status", "persistent"), [("activating", [True]), ("inactive", [])])
def test_damage_is_reported_at_once_unless_consul_was_stopped(
    status: str, persistent: list[bool]
) -> None:
    """The agent cannot repair it, and `recover` does not act on the log of a stopped Consul."""
    changes = down("Failed to start Raft: failed to load any existing snapshots", status=status)
    verdict = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["consul.disk"])
    assert [each.finding.is_persistent for each in verdict.results if each.finding] == persistent
