"""Every command that changes a cluster starts and finishes in the same way.

The commands come from `CLUSTER_CHANGING_COMMANDS`. A new one is typed as `nodeagent VERB demo`, and
has to pass these tests; give it a row in `SCENARIOS` if it needs more.
"""

from __future__ import annotations

import ast
import io
import itertools
import logging
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodeagent import cli
from nodeagent.commands.command_table import CLUSTER_CHANGING_COMMANDS
from nodeagent.laptop.deploy import on_node, target
from nodeagent.laptop.deploy.releases.releases import Content, History, StoredService
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.volumes import problems
from tests.unit.fakes import FakeClock
from tests.unit.histories.swarm import StoredReleases
from tests.unit.laptop import restores
from tests.unit.laptop.cluster_model import KEYS, Node, Service
from tests.unit.laptop.deploy.stacks import stack_of
from tests.unit.laptop.nodes import Laptop
from tests.unit.laptop.recover import test_recover
from tests.unit.laptop.sequences import use_simulated_adapters

SERVERS = ("alder", "birch", "cedar")
NAMES = (*SERVERS, "daisy")
STACK = """
services: {db: {image: db, volumes: [{type: volume, source: data, target: /data}]}}
volumes: {data: {}}
"""


def a_cluster(_monkeypatch):
    laptop = Laptop(NAMES, servers=3)
    laptop.model.nodes["elm"] = Node("elm", "10.0.0.5", is_installed=False, is_member=False)
    return laptop


def with_an_edit(monkeypatch):
    laptop = a_cluster(monkeypatch)
    laptop.write("engine: {log: {max_size: 1m}}\n")
    return laptop


def with_a_longer_list(monkeypatch):
    laptop = a_cluster(monkeypatch)
    Path("more.txt").write_text("elm elm 10.0.0.5 worker\n")
    return laptop


def with_work_on_the_nodes(monkeypatch):
    """A node does all the work of `adopt --options`, `move`, `backup --now` and `update --now`."""
    laptop = a_cluster(monkeypatch)

    def swarm_member(node):
        flags = ("has_ufw", "is_half_installed", "is_snap", "has_autolock")
        return (
            dict.fromkeys(flags, False)
            | {"name": node.hostname, "node_id": node.hostname, "processor": "x86_64"}
            | {"python": [3, 12], "addresses": {node.address: "10.0.0.0/16"}, "ports": [2377]}
            | {"is_node": True, "is_adopted": True, "engine": "26.1.5", "daemon_json": ""}
            | {"state": "active", "swarm_id": "swarm", "containers": 0, "services": 0}
            | {"node_entries": [laptop[name].swarm_node() for name in NAMES]}
        )

    def run_more(node, words, _stdin=b"", run=laptop.shell.run_nodeagent):
        if list(words) == ["backup", "--json"]:
            return RemoteResult(0, "{}", "")
        if {"--now", "move", "--options"}.isdisjoint(words):
            return run(node, words)
        laptop.shell.begin_change(node, words[0])
        node.reported["has_worked"] = True
        return RemoteResult(0, "", "")

    monkeypatch.setattr(laptop.shell, "run_nodeagent", run_more)
    laptop.shell.swarm_member = swarm_member
    laptop.shell.apply_options = lambda node: run_more(node, ["adopt", "--options"])
    return laptop


def with_a_stack(monkeypatch):
    """The Engine is a stand-in, which creates the service if its volume has a record."""
    laptop = a_cluster(monkeypatch)
    Path("stack.yaml").write_text(STACK)
    labelled = []
    releases, network = StoredReleases(), {"Id": "1", "Name": "site_default", "Scope": "swarm"}
    network["Driver"] = "overlay"

    def label_nodes(_server, updates):
        laptop.shell.before_change(laptop["alder"], "labels")
        labelled.extend(each.node_id for each in updates)
        return on_node.SendResult(len(updates), "")

    def send(_server, objects, services):
        laptop.shell.before_change(laptop["alder"], "send")
        releases.store(objects)
        if services:
            template = {**services[0].spec["TaskTemplate"], "Placement": {}}
            node = labelled[-1] if labelled else "daisy"
            laptop.model.services[:] = [Service("site_db", node, stack="site", template=template)]
        return on_node.SendResult(len(objects) + len(services), "")

    shell, facts = laptop.shell, {"key": "k", "networks": [network], "now": 0}
    shell.engine_facts = lambda *_: {"files": {"config": releases.of("site")}, **facts}
    shell.ask_registries = lambda *_: {}
    shell.examine_images = lambda *_: {"found": {"site_db": {}}, "errors": {}}
    shell.listening_tasks = lambda *_: []
    shell.stored_releases = lambda _node, stack: releases.of(stack)
    shell.volumes_and_containers = lambda *_: target.NodeListings("", (), (), (), {}, {})
    shell.label_nodes, shell.send = label_nodes, send
    vars(laptop)["releases"] = releases
    return laptop


def with_releases(monkeypatch):
    """The stack has two releases without volumes. A change of its service ends the scenario."""
    laptop = with_a_stack(monkeypatch)
    specs = [stack_of("site", {"services": {"db": {"image": f"db:{tag}"}}}) for tag in (1, 2)]
    stored = [Content({"site_db": StoredService(each.services[0].spec)}) for each in specs]
    laptop.releases.store(History("site", []).additions([(each, "up") for each in stored]))
    laptop.model.services[:] = [Service("site_db", "cedar", has_data=False, stack="site")]

    def remove(_target, kind, names, node=None):
        laptop.shell.before_change(laptop["alder"], "remove")
        if not laptop.releases.remove(names):
            assert (kind, node) == ("service", None)
            laptop.model.services.clear()
        return on_node.SendResult(len(names), "")

    monkeypatch.setattr(target.DeployTarget, "remove", remove)
    return laptop


def with_a_running_service(monkeypatch):
    """Its task gets another id with each restart."""
    laptop = with_a_stack(monkeypatch)
    template = {"ContainerSpec": {"Image": "db@sha256:1"}}
    laptop.model.services[:] = [Service("site_db", "daisy", stack="site", template=template)]

    def listing(*arguments, read=laptop.model.swarm_listing):
        listed = read(*arguments)
        for task in listed.get("tasks", ()):
            task["ID"] = f"task{task['Spec'].get('ForceUpdate')}"
        return listed

    monkeypatch.setattr(laptop.model, "swarm_listing", listing)
    return laptop


def without_a_quorum(monkeypatch):
    site, clock = test_recover.two_of_three(), FakeClock()
    clock.on_wait = site.pass_time
    monkeypatch.setattr("nodeagent.machine.clock.SystemClock", lambda: clock)
    return site.laptop


def with_new_machines(monkeypatch):
    laptop = Laptop(is_secured=True)
    restores.prepare(laptop, monkeypatch)
    return laptop


def workers_of(laptop):
    return [name for name, node in laptop.model.nodes.items() if "has_worked" in node.reported]


def is_listed(name):
    return lambda laptop: laptop[name].is_member and name in laptop.read("machines.txt")


@dataclass
class Scenario:
    words: str = ""  # after `nodeagent VERB demo`
    is_done: Callable[[Laptop], bool] = lambda _laptop: True
    prepare: Callable[[pytest.MonkeyPatch], Laptop] = a_cluster
    needs_logins: bool = True  # it works on all nodes, so it has to name those that it cannot reach


SCENARIOS = {
    "bootstrap": Scenario("more.txt", is_listed("elm"), with_a_longer_list, needs_logins=False),
    "adopt": Scenario(
        "demo/machines.txt --options",
        lambda laptop: len(workers_of(laptop)) == len(NAMES),
        with_work_on_the_nodes,
        needs_logins=False,
    ),
    "deploy": Scenario(
        "stack.yaml --name site",
        lambda laptop: laptop.model.services == [Service("site_db", "daisy", stack="site")],
        with_a_stack,
        needs_logins=False,
    ),
    "rollback": Scenario(
        "site",
        lambda laptop: laptop.model.services == [Service("site_db", "daisy", stack="site")],
        with_releases,
        needs_logins=False,
    ),
    "restart": Scenario(
        "db",
        lambda laptop: "ForceUpdate" in laptop.model.services[0].template,
        with_a_running_service,
        needs_logins=False,
    ),
    "undeploy": Scenario(
        "site --yes",
        lambda laptop: not (laptop.model.services or vars(laptop)["releases"].entries),
        with_releases,
        needs_logins=False,
    ),
    "push": Scenario(
        "", lambda laptop: all("1m" in laptop[name].pushed_spec for name in NAMES), with_an_edit
    ),
    "add": Scenario("elm elm 10.0.0.5", is_listed("elm"), needs_logins=False),
    "remove": Scenario(
        "cedar --yes",
        lambda laptop: not laptop["cedar"].spec and "cedar" not in laptop.read("machines.txt"),
        needs_logins=False,
    ),
    "drain": Scenario("cedar", lambda laptop: bool(laptop["cedar"].drained_by), needs_logins=False),
    "move": Scenario(
        "db daisy --yes", lambda laptop: bool(workers_of(laptop)), with_work_on_the_nodes, False
    ),
    "reboot": Scenario("", lambda laptop: [laptop[name].boots for name in NAMES] == [1] * 4),
    "update": Scenario(
        "--now", lambda laptop: bool(workers_of(laptop)), with_work_on_the_nodes, False
    ),
    "backup": Scenario(
        "--now", lambda laptop: bool(workers_of(laptop)), with_work_on_the_nodes, False
    ),
    "restore": Scenario(
        "--machines new.txt --yes", is_listed("willow"), with_new_machines, needs_logins=False
    ),
    "recover": Scenario(
        "--gone server1 --gone server3 --yes",
        lambda laptop: "server1" not in laptop.read("machines.txt"),
        without_a_quorum,
    ),
    "uninstall": Scenario("--yes", lambda laptop: not any(laptop[name].spec for name in NAMES)),
}


class Terminal:
    """Types a command on the real command line, whose standard output is a pipe."""

    def __init__(self, verb, monkeypatch):
        self.scenario = SCENARIOS.get(verb, Scenario())
        self.command = f"nodeagent {verb} demo {self.scenario.words}"
        self.laptop = laptop = self.scenario.prepare(monkeypatch)
        self.monkeypatch = monkeypatch
        Path("demo/machines.txt").write_text(laptop.read("machines.txt"))
        monkeypatch.setattr("nodeagent.machine.ssh.client.SshClient", lambda _: laptop.shell)
        monkeypatch.setattr(
            "nodeagent.machine.linux.files.LocalFiles", lambda: laptop.directory.files
        )
        monkeypatch.setattr(logging.getLogger("nodeagent"), "handlers", [])
        monkeypatch.setattr(logging.getLogger("nodeagent"), "propagate", True)

    def type(self, command):
        """Return the exit code, and what was printed."""
        reading, writing = os.pipe()
        errors = io.TextIOWrapper(io.BytesIO(), write_through=True)
        with open(reading) as self.reader, self.monkeypatch.context() as patch:
            with open(writing, "w") as output:
                patch.setattr(sys, "stdout", output)
                patch.setattr(sys, "stderr", errors)
                patch.setattr(cli, "_is_journal", lambda _stream: False)
                exit_code = cli.main(shlex.split(command)[1:])
            printed = "" if self.reader.closed else self.reader.read()
        errors.seek(0)
        return exit_code, printed + errors.read()

    def at_change(self, number, accident):
        """Requests to Consul count as changes."""
        changes = itertools.count()
        self.has_happened = False

        def count(_node, _script):
            if next(changes) == number:
                self.has_happened = True
                accident(self)

        shell = self.laptop.shell
        shell.before_change = count
        shell.before_call = lambda node, script: (
            count(node, script) if script == "ask_consul" else None
        )

    @property
    def nodes_out_of_service(self):
        model = self.laptop.model
        holders = MaintenanceLock.among(KEYS, model.consul.kv).holders
        drained = {node.hostname for node in model.members if node.drained_by == "push"}
        return drained | {holder.node for holder in holders}


@pytest.fixture(autouse=True)
def _adapters(monkeypatch, tmp_path):
    use_simulated_adapters(monkeypatch, tmp_path)
    monkeypatch.setattr("psutil.Process.children", lambda _process: [])  # they are the test's own
    monkeypatch.setattr("nodeagent.laptop.recover.recover.merge_lines", test_recover.merge_lines)


ACCIDENTS = {
    "closed-output": lambda terminal: terminal.reader.close(),
    "sigterm": lambda _terminal: os.kill(os.getpid(), signal.SIGTERM),
}


@pytest.mark.parametrize("accident", ACCIDENTS)
@pytest.mark.parametrize("verb", CLUSTER_CHANGING_COMMANDS)
def test_an_interrupted_command_tells_the_truth_and_continues(verb, accident, monkeypatch):
    for number in itertools.count():
        with monkeypatch.context() as patch:
            terminal = Terminal(verb, patch)
            terminal.at_change(number, ACCIDENTS[accident])
            exit_code, said = terminal.type(terminal.command)
            if exit_code:
                assert (exit_code, terminal.has_happened) == (130, True), said
                for name in terminal.nodes_out_of_service:
                    assert f"{name}: may be drained, and keeps the maintenance lock" in said, said
                [again] = re.findall(r"To continue, run: (.*)", said.splitlines()[-1])
                exit_code, said = terminal.type(again)
            assert (exit_code, terminal.scenario.is_done(terminal.laptop)) == (0, True), said
            assert (terminal.nodes_out_of_service, terminal.laptop.model.harms) == (set(), [])
            if not terminal.has_happened:
                break
    assert number, "it has changed nothing, so its scenario needs more"


@pytest.mark.parametrize("verb", ["undeploy", "remove", "restore", "recover", "uninstall"])
def test_a_script_deletes_or_replaces_data_only_with_the_printed_yes(verb, monkeypatch):
    """The scenarios of the other commands have no --yes. test_relay.py has `move`."""
    terminal = Terminal(verb, monkeypatch)
    laptop, changes = terminal.laptop, []
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    laptop.shell.before_change = lambda _node, script: changes.append(script)
    exit_code, said = terminal.type(terminal.command.removesuffix(" --yes"))
    assert (exit_code, terminal.scenario.is_done(laptop)) == (3, False), said
    assert len(changes) == (verb == "restore"), "its plan needs restic, and nothing else changes"
    assert said.endswith(f"run: {terminal.command}\n")
    exit_code, said = terminal.type(terminal.command)
    assert (exit_code, terminal.scenario.is_done(laptop)) == (0, True), said


def test_deploy_asks_a_server_for_the_files_of_the_last_release(monkeypatch):
    terminal = Terminal("deploy", monkeypatch)
    origin = '{"inputs": {"files": ["stack.yaml"]}}'
    labels = {"com.docker.stack.namespace": "site", "nodeagent.release": "4"}
    releases = (labels | {"nodeagent.release-origin": origin},)
    terminal.laptop.shell.stack_labels = lambda _server: on_node.StackLabels(releases, ())
    exit_code, said = terminal.type("nodeagent deploy demo --name site --plan")
    assert (exit_code, "release 4 of stack site: stack.yaml\n" in said) == (0, True), said


def test_undeploy_says_that_v_keeps_the_volumes(monkeypatch):
    terminal = Terminal("undeploy", monkeypatch)
    monkeypatch.setenv("NODEAGENT_CLUSTER", "demo")
    _, said = terminal.type("nodeagent undeploy site -v")
    assert "run: nodeagent undeploy demo site --volumes\n" in said
    assert said.endswith("run: nodeagent undeploy demo site -v --yes\n")


@pytest.mark.parametrize("output", ["", "--json"])
def test_a_plan_warns_of_two_writers_with_any_output(output, monkeypatch):
    terminal = Terminal("rollback", monkeypatch)
    fault = problems.DataProblem("two-writers", "site_db", ("data",), "two tasks write to data")
    monkeypatch.setattr(problems, "two_writers", lambda *_: [fault])
    exit_code, said = terminal.type(f"nodeagent deploy demo stack.yaml --name site --plan {output}")
    assert (exit_code, "Warning: two tasks write to data" in said) == (0, True), said


def test_a_pipe_that_closes_during_a_drain_leaves_no_node_drained(monkeypatch):
    terminal = Terminal("reboot", monkeypatch)
    terminal.laptop.shell.before_change = lambda _node, _script: terminal.reader.close()
    assert terminal.type("nodeagent reboot demo daisy")[0] == 130
    assert (terminal.nodes_out_of_service, terminal.laptop.shell.reboots) == (set(), [])


@pytest.mark.parametrize("verb", CLUSTER_CHANGING_COMMANDS)
def test_a_node_that_the_list_lacks_is_named_or_needs_no_login(verb, monkeypatch):
    terminal = Terminal(verb, monkeypatch)
    laptop = terminal.laptop
    laptop.model.nodes["auto1"] = Node("auto1", "10.0.0.99", is_up=verb != "recover")
    exit_code, said = terminal.type(terminal.command)
    assert terminal.scenario.is_done(laptop), said
    assert "auto1" in said or not terminal.scenario.needs_logins, said
    assert exit_code == (3 if verb in ("reboot", "recover") else 0), said


@pytest.mark.parametrize("verb", CLUSTER_CHANGING_COMMANDS)
def test_a_second_server_that_fails_during_a_drain_stops_it(verb, monkeypatch):
    terminal = Terminal(verb, monkeypatch)
    laptop = terminal.laptop
    drained: list[Node] = []

    def fail_another(node, script):
        if script == "drain_for_command" and node.is_server and not drained:
            drained.append(node)
            next(each for each in laptop.model.servers if each is not node).is_up = False

    laptop.shell.before_change = fail_another
    exit_code, said = terminal.type(terminal.command)
    assert (terminal.nodes_out_of_service, laptop.model.harms) == (set(), []), said
    assert (exit_code, bool(drained)) == ((3, True) if drained else (0, False)), said
    assert bool(drained) == (verb in ("push", "reboot", "remove"))
    for node in drained:
        assert (node.boots, node.restarts, node.is_member) == (0, [], True)


def test_no_printed_command_has_the_directory_unquoted():
    """`ClusterDirectory.command` quotes it."""
    unquoted = re.compile(r"nodeagent [a-z]+ \{[\w.]*(path|directory\.path)\}")
    for file in Path(cli.__file__).parent.glob("laptop/**/*.py"):
        strings = (n for n in ast.walk(ast.parse(file.read_text())) if isinstance(n, ast.JoinedStr))
        assert [text for text in map(ast.unparse, strings) if unquoted.search(text)] == [], file


def test_drain_refuses_while_no_manager_lists_the_services(monkeypatch):
    """A server of an earlier release would drain as soon as the quorum is back, without a check."""
    terminal = Terminal("drain", monkeypatch)
    monkeypatch.setattr(terminal.laptop.model, "swarm_listing", lambda *_: {})
    exit_code, said = terminal.type("nodeagent drain demo alder")
    assert (exit_code, terminal.laptop["alder"].drained_by) == (3, "")
    assert "no manager of the Swarm can say which services have data on it" in said
