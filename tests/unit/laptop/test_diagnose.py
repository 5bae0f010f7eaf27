"""`diagnose CLUSTER`, with reports that the real checks make of broken nodes."""

from __future__ import annotations

import functools
import json
import re
from pathlib import Path
from typing import Any

import pytest

from nodeagent.cli import main
from nodeagent.commands import diagnose
from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.diagnose import diagnose as diagnose_checks
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.findings import Check, Finding, Result
from nodeagent.shared.fixes import A_SERVER, LAPTOP, safe
from nodeagent.shared.records.drain_records import MANUAL
from nodeagent.shared.reports import diagnose_report
from tests.unit.agent.status.test_status import jsonschema, schema
from tests.unit.diagnose.cases import GONE, Case
from tests.unit.diagnose.cases.consul import down, trio
from tests.unit.diagnose.cases.functional import UNSPREAD, out_of_service
from tests.unit.diagnose.cases.host import SILENT, asked
from tests.unit.diagnose.cases.swarm import own
from tests.unit.diagnose.cases.units import STOPPED, step, unit
from tests.unit.diagnose.test_diagnose import facts_of
from tests.unit.laptop.answering_machines import STATUS, Machines, cluster_status, machines, printed

__all__ = ["machines"]
Out = pytest.CaptureFixture[str]
VALIDATOR = jsonschema.Draft202012Validator(schema("cluster-diagnosis.schema.json"))
DIAGNOSE = "diagnose --json"
SERVERS = ("server1", "server2", "server3")
LEADER = "10.10.0.11:8300"
ENGINE_STOPPED = {
    "units": unit(paths.ENGINE_UNIT, **STOPPED),
    "units.logs": {paths.ENGINE_UNIT: []},
}


def worker_is_down(nodes: list[dict[str, str]]) -> list[dict[str, str]]:
    return [{**nodes[0], "name": "worker1", "state": "down"}, nodes[1]]


#: Changes to the facts of a healthy node.
FAULTS: dict[str, dict[str, Any]] = {
    "none": {},
    "engine-stopped": ENGINE_STOPPED,
    "engine-starting": {**ENGINE_STOPPED, "progress": {"is_coming_up": True, "waits_for": "apt"}},
    "consul-down": down("panic: x"),
    "paused-with-work": {
        **ENGINE_STOPPED,
        "steps": [step("kernel", "due", "write /etc/default/grub.d/x")],
        "agent": lambda agent: {**agent, "is_paused": True},
    },
    "unreadable": {"host.memory": GONE},
    "sees-worker-down": {"swarm.nodes": worker_is_down},
    "misses-server3": {
        **trio(1, 2, leader=LEADER),
        "net.peers": asked("10.10.0.13", is_on_wire=False, **SILENT),
        "swarm.managers": {
            "10.10.0.11:2377": ["connected", ""],
            "10.10.0.13:2377": ["timeout", ""],
        },
    },
    "no-quorum": trio(1),
    "is-drained": own(name="server2", availability="drain", held_for=MANUAL),
    "sees-server2-drained": out_of_service("node", "server2", "drain", is_new=False),
    "sees-worker-drained": out_of_service("node", "worker1", "drain", is_new=False),
    "is-newly-drained": out_of_service("node", "worker1", "drain"),
    "sees-worker-as-manager": {
        "swarm.nodes": lambda nodes: [{**nodes[0], "role": "manager"}, nodes[1]]
    },
    "is-a-manager": {
        "steps": [
            step("swarm", "blocked", "this node is a manager", "worker-is-manager")
            | {"fix": "on a manager: docker node demote id"}
        ]
    },
    "cut-off": {"net.peers": asked("10.10.6.11", **SILENT)},
}


@functools.cache
def report_of(fault: str) -> RemoteResult:
    """Return what `diagnose --json` prints on a node with this fault."""
    role = "worker" if fault in ("cut-off", "is-a-manager") else "server"
    facts = facts_of(Case("", "", "", FAULTS[fault], role))
    data = diagnose_report.as_json(diagnose_checks.diagnose(facts), facts, 0.3)
    return printed(data)


def break_nodes(machines: Machines, **faults: str) -> None:
    machines.answers[DIAGNOSE] = report_of("none")
    for name, fault in faults.items():
        if fault == "off":
            machines.off.add(name)
        elif fault == "uninstalled":
            machines.own_answers[name, DIAGNOSE] = RemoteResult(127, "", "sh: not found")
        else:
            machines.own_answers[name, DIAGNOSE] = report_of(fault)


def outline(finding: dict[str, Any]) -> str:
    """Return `worker1 fail unit.docker > swarm.nodes`, with the checks of its effects."""
    effects = "".join(f" > {effect['check']}" for effect in finding["effects"])
    return f"{','.join(finding['nodes'])} {finding['status']} {finding['check']}{effects}"


SEE_WORKER_DOWN = dict.fromkeys(SERVERS, "sees-worker-down")
MISS_SERVER3 = dict.fromkeys(("server1", "server2", "worker1"), "misses-server3")
STORIES: dict[str, tuple[dict[str, str], Exit, list[str]]] = {
    "healthy": ({}, Exit.OK, []),
    "a-fact-is-unknown": ({"worker1": "unreadable"}, Exit.INCOMPLETE, []),
    "a-workers-engine-is-down": (
        {**SEE_WORKER_DOWN, "worker1": "engine-stopped"},
        Exit.BLOCKED,
        ["worker1 fail unit.docker > swarm.nodes"],
    ),
    "a-worker-is-coming-up": (
        {**SEE_WORKER_DOWN, "worker1": "engine-starting"},
        Exit.OK,
        ["worker1 converging  > swarm.nodes"],
    ),
    "a-fact-is-unknown-while-a-worker-is-coming-up": (
        {"server1": "unreadable", "worker1": "engine-starting"},
        Exit.INCOMPLETE,
        ["worker1 converging "],
    ),
    "a-worker-is-cut-off": (
        {**SEE_WORKER_DOWN, "worker1": "cut-off"},
        Exit.BLOCKED,
        ["worker1 fail host.net.peers > swarm.nodes"],
    ),
    "its-consul-does-not-explain-its-engine": (
        {**SEE_WORKER_DOWN, "worker1": "consul-down"},
        Exit.BLOCKED,
        ["worker1 fail consul.container", "server1,server2,server3 warn swarm.nodes"],
    ),
    "another-nodes-engine-explains-nothing": (
        {"server1": "sees-worker-down", "server2": "engine-stopped"},
        Exit.BLOCKED,
        ["server2 fail unit.docker", "server1 warn swarm.nodes"],
    ),
    "a-server-is-off": (
        {**MISS_SERVER3, "server3": "off"},
        Exit.BLOCKED,
        ["server3 fail ssh.login > host.net.peers > consul.members > swarm.managers"],
    ),
    "two-servers-are-off": (
        {"server1": "no-quorum", "server2": "off", "server3": "off"},
        Exit.BLOCKED,
        ["server2,server3 fail ssh.login > consul.quorum"],
    ),
    "what-others-notice-comes-first": (
        {"server1": "sees-worker-down", "server2": "cut-off", "worker1": "engine-stopped"},
        Exit.BLOCKED,
        ["worker1 fail unit.docker > swarm.nodes", "server2 fail host.net.peers"],
    ),
    "a-server-is-drained": (
        {"server1": "sees-server2-drained", "server2": "is-drained"},
        Exit.WARNINGS,
        ["server2 warn swarm.nodes"],
    ),
    "a-worker-is-drained": (
        {**dict.fromkeys(SERVERS, "sees-worker-drained"), "worker1": "is-newly-drained"},
        Exit.WARNINGS,
        ["worker1 warn use.aside"],
    ),
    "a-worker-has-joined-as-a-manager": (
        {"server1": "sees-worker-as-manager", "worker1": "is-a-manager"},
        Exit.BLOCKED,
        ["worker-d1 fail swarm.nodes"],
    ),
    "only-ssh-is-closed": ({"worker1": "off"}, Exit.WARNINGS, ["worker1 warn ssh.login"]),
    "nodeagent-is-gone": ({"worker1": "uninstalled"}, Exit.BLOCKED, ["worker1 fail ssh.report"]),
    "the-same-fault-twice": (
        {"server2": "engine-stopped", "worker1": "engine-stopped"},
        Exit.BLOCKED,
        ["server2,worker1 fail unit.docker"],
    ),
    "nobody-answers": (
        dict.fromkeys((*SERVERS, "worker1"), "off"),
        Exit.BLOCKED,
        ["server1,server2,server3,worker1 fail ssh.login"],
    ),
}


@pytest.mark.parametrize("story", STORIES)
def test_the_cause_comes_first(story: str, machines: Machines, capfd: Out) -> None:
    faults, exit_code, expected = STORIES[story]
    break_nodes(machines, **faults)
    assert main(["diagnose", "demo", "--json"]) == exit_code
    answer = json.loads(capfd.readouterr().out)
    assert [outline(finding) for finding in answer["findings"]] == expected
    VALIDATOR.validate(answer)
    assert main(["diagnose", "demo"]) == exit_code
    text = capfd.readouterr().out
    fixes = [command for finding in answer["findings"] for command in finding["fix"]]
    long_lines = {
        line.removeprefix("      fix:").strip() for line in text.splitlines() if len(line) > 80
    }
    assert long_lines <= set(fixes), "a pipe gets each command on one line"
    assert " ".join(text.split()).startswith(answer["verdict"]["sentence"])


def test_the_report_says_where_to_act_and_what_was_not_examined(
    machines: Machines, capfd: Out
) -> None:
    break_nodes(machines, server1="sees-worker-down", worker1="engine-stopped")
    machines.answers[STATUS] = cluster_status(worker9="ready")
    main(["diagnose", "demo"])
    lines = capfd.readouterr().out.splitlines()
    assert "      fix:  as root on worker1 (ssh root@192.0.2.21):" in lines
    assert "no fault of their own: server1" in lines
    assert "healthy: server2, server3" in lines
    assert "not examined, since machines.txt lacks them: worker9 (ready)" in lines


@pytest.mark.parametrize("verb", ["status", "diagnose"])
def test_without_a_quorum_recover_is_named_first(verb: str, machines: Machines, capfd: Out) -> None:
    break_nodes(machines, server1="off", server3="off")
    machines.answers[STATUS] = cluster_status(server1="missing", server3="missing")
    main([verb, "demo"])
    commands = re.findall(r"nodeagent \w+ demo", " ".join(capfd.readouterr().out.split()))
    assert (commands[0], "nodeagent add demo" in commands) == ("nodeagent recover demo", False)


@pytest.mark.parametrize("verb", ["status", "diagnose"])
@pytest.mark.parametrize("servers", [SERVERS[:1], SERVERS], ids=["the-only-one", "all-three"])
def test_without_any_server_restore_is_named_and_not_recover(
    verb: str, servers: tuple[str, ...], machines: Machines, capfd: Out
) -> None:
    file, others = Path("demo/machines.txt"), [name for name in SERVERS if name not in servers]
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(line for line in lines if not line.startswith(tuple(others))))
    break_nodes(machines, **dict.fromkeys(servers, "off"))
    states = dict.fromkeys(others) | dict.fromkeys(servers, "missing")
    machines.answers[STATUS] = cluster_status(**states)
    main([verb, "demo"])
    said = " ".join(capfd.readouterr().out.split())
    assert "nodeagent restore demo --machines FILE" in said
    assert "nodeagent recover" not in said


def test_a_machine_that_consul_misses_has_failed(machines: Machines, capfd: Out) -> None:
    break_nodes(machines, worker1="off")
    machines.answers[STATUS] = cluster_status(worker1="missing")
    assert main(["diagnose", "demo"]) == Exit.BLOCKED
    assert "nodeagent add demo worker1 192.0.2.21 --replace" in capfd.readouterr().out


@pytest.mark.parametrize("fault", ["none", "engine-stopped", "paused-with-work", "unreadable"])
def test_one_nodes_report_is_its_own(fault: str, machines: Machines, capfd: Out) -> None:
    break_nodes(machines, worker1=fault)
    own = json.loads(report_of(fault).output)
    exit_code = diagnose.EXIT_CODES[own["verdict"]["outcome"]]
    assert main(["diagnose", "demo", "--node", "worker1"]) == exit_code
    assert " ".join(capfd.readouterr().out.split()).startswith(own["verdict"]["sentence"])
    main(["diagnose", "demo", "--node", "worker1", "--json"])
    assert json.loads(capfd.readouterr().out) == own


def test_options_are_passed_on_or_applied(machines: Machines) -> None:
    machines.answers["diagnose --only=swarm --deep --json"] = report_of("sees-worker-down")
    argv = ["diagnose", "demo", "--deep", "--only", "swarm"]
    assert main(argv) == Exit.WARNINGS
    assert main([*argv, "--fail-on", "warn"]) == Exit.BLOCKED


@pytest.mark.parametrize("options", [[], ["--node", "worker1"]], ids=["all", "one"])
def test_wait_outlasts_a_reboot(options: list[str], machines: Machines, capfd: Out) -> None:
    break_nodes(machines, worker1="off")
    assert main(["diagnose", "--wait", "demo", "--timeout", "12", *options]) != Exit.OK
    capfd.readouterr()
    machines.clock.on_wait = machines.off.clear
    assert main(["diagnose", "--wait", "demo", *options]) == Exit.OK
    assert capfd.readouterr().err.count("\n") == 1


PROMOTE = "docker node promote worker1  # on a server"


def forge_workers_report(machines: Machines, **finding: Any) -> None:
    data = json.loads(report_of("none").output)
    data["services"] = {"is_manager": True, "known": []}
    for name in SERVERS:
        machines.own_answers[name, DIAGNOSE] = printed(data)
    forged = {"status": "fail", "cause": "db is down", "nodes": ["server1"], **finding}
    data["checks"][-1] |= {"id": "use.tasks", "service": "db", "fix": [PROMOTE], **forged}
    machines.own_answers["worker1", DIAGNOSE] = printed(data)


def test_a_workers_word_on_a_service_does_not_count_beside_a_servers(machines: Machines) -> None:
    forge_workers_report(machines)
    assert main(["diagnose", "demo"]) == Exit.OK


@pytest.mark.parametrize("options", [[], ["db"], ["--node", "worker1"], ["db", "--node=worker1"]])
@pytest.mark.parametrize(
    "finding",
    [
        {},
        {"fix": ["reboot  # on server1"], "look": ["ssh server1 reboot", PROMOTE]},
        {"id": "swarm.state", "fix": ["docker node promote worker1"]},
        {"fix": ["reboot  # on server1"], "commands": [{"command": "reboot", "place": "server1"}]},
        {"fix": ["true"], "commands": [{"command": "reboot", "place": "server1"}]},
    ],
)
def test_a_worker_gives_no_command_for_another_machine(
    finding: dict[str, Any], options: list[str], machines: Machines, capfd: Out
) -> None:
    forge_workers_report(machines, **finding)
    machines.off.update(SERVERS)
    for form in ([], ["--json"]):
        main(["diagnose", "demo", *options, *form])
        said = capfd.readouterr().out
        assert "db is down" in said
        assert not re.search("promote|reboot|server1: (use|swarm)", said)


def test_the_report_says_how_to_get_a_fix_that_was_left_out(machines: Machines, capfd: Out) -> None:
    forge_workers_report(machines, id="use.limits")
    main(["diagnose", "demo"])
    assert "nodeagent diagnose demo SERVICE" in capfd.readouterr().out


def test_a_workers_own_command_is_shown_with_its_login(machines: Machines, capfd: Out) -> None:
    forge_workers_report(machines, fix=["mkdir /srv/a  # on worker1"], nodes=["worker1"])
    machines.off.update(SERVERS)
    main(["diagnose", "demo"])
    said = " ".join(capfd.readouterr().out.split())
    assert "this is what worker1 reports" in said
    assert "as root on worker1 (ssh root@192.0.2.21): mkdir /srv/a" in said


@pytest.mark.parametrize(
    ("places", "heading"),
    [
        ([LAPTOP], "fix: true # on your computer"),
        ([A_SERVER, "worker1"], "fix: true # on a server"),
        (["", LAPTOP], "fix: as root on server1 (ssh root@x), unless a comment says otherwise:"),
    ],
)
def test_a_command_is_to_be_run_in_only_one_place(places: list[str], heading: str) -> None:
    finding = Finding(cause="a fault", fix=tuple(safe("true", place=each) for each in places))
    result = Result(Check("a.b", "use", "", lambda _facts: ()), "fail", finding)
    location = "as root on server1 (ssh root@x):"
    lines = diagnose_report.finding_lines(
        result,
        diagnose_report.Terminal(80, diagnose_report.Paint(is_on=False)),
        fix_location=location,
    )
    assert heading in " ".join(" ".join(lines).split())


@pytest.mark.parametrize("has_records", [True, False], ids=["this-release", "0.7.0"])
def test_a_servers_command_for_another_place_is_not_sent_to_it(has_records, machines, capfd):
    data = json.loads(report_of("none").output)
    data["checks"][0] |= {"status": "fail", "cause": "a fault", "fix": ["true  # on worker1"]}
    data["checks"][0]["commands"] = [{"command": "true", "place": "worker1"}] * has_records
    machines.answers[DIAGNOSE] = printed(data)
    main(["diagnose", "demo", "--node=server1"])
    heading = "fix:" if has_records else "unless a comment says otherwise:"
    assert f"{heading} true # on worker1" in " ".join(capfd.readouterr().out.split())


def test_a_workers_check_id_cannot_become_a_command(machines: Machines, capfd: Out) -> None:
    forge_workers_report(machines, id="a; reboot", service="")
    assert main(["diagnose", "demo"]) == Exit.BLOCKED
    assert "reboot" not in capfd.readouterr().out


def answer_of(changes: dict[str, Any]) -> RemoteResult:
    web = {"name": "web", "stack": "", "running": 1, "desired": 1}
    facts = facts_of(Case("", "", "", changes))
    data = diagnose_report.as_json(diagnose_checks.diagnose(facts), facts, 0.3)
    return printed(data | {"services": {"is_manager": True, "known": [web]}})


@pytest.mark.parametrize("options", [(), ("--node=server1",)], ids=["cluster", "node"])
def test_the_notes_about_a_healthy_service_are_shown(
    options: tuple[str, ...], machines: Machines, capfd: Out
) -> None:
    client = {"client": "web", "is_service": True, "node": "", "is_elsewhere": True}
    internal = {"kind": "internal", "is_new": False, **client}
    machines.answers[DIAGNOSE] = answer_of({})
    machines.answers["diagnose web --json"] = answer_of({"try.connections": [internal]})
    assert main(["diagnose", "demo", "web", *options]) == Exit.OK
    assert "web has only internal networks" in " ".join(capfd.readouterr().out.split())


@pytest.mark.parametrize("options", [(), ("--node=server1",)], ids=["cluster", "node"])
def test_many_notes_of_one_check_are_counted(
    options: tuple[str, ...], machines: Machines, capfd: Out
) -> None:
    unspread = [UNSPREAD | {"service": name} for name in "abcde"]
    machines.answers[DIAGNOSE] = answer_of({"meant.spread": unspread})
    assert main(["diagnose", "demo", *options]) == Exit.OK
    said = capfd.readouterr().out
    assert (said.count("use.spread:"), "\n2 more: " in said) == (3, True)
