"""The command line: help, exit codes, and what each command prints."""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from nodeagent import __version__, cli
from nodeagent.agent import install, loop
from nodeagent.agent.converge.cycle import Cycle, StepResult
from nodeagent.agent.status import StatusFile
from nodeagent.agent.step_order import STEPS
from nodeagent.cli import main
from nodeagent.commands import command_table
from nodeagent.commands import parser as parser_module
from nodeagent.commands.arguments import require_root
from nodeagent.commands.parser import Parser
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, NodeagentError
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.model import Unit
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from tests.unit.agent.status.test_status import READY, SCENARIOS, assert_fits
from tests.unit.expect import assert_golden
from tests.unit.fakes import SPEC, FakeClock, Machine
from tools import reference

SECURED = SPEC.replace("role: server\n", "").replace("[]\nsecurity: off", "[10.10.0.11]")
SECURED += "agent: {package: nodeagent}\nconsul: {image: 'hashicorp/consul:2.1'}\n"
SECURED += "ports: {cluster: open}\n"
COMMANDS = [*command_table.COMMANDS, "secrets new", "secrets rotate", "secrets forget"]
Out = pytest.CaptureFixture[str]


@pytest.fixture
def run_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setattr(paths, "STATUS", tmp_path / "status.json")
    monkeypatch.setattr(paths, "AGENT_LOCK", tmp_path / "alive")
    return tmp_path


def write_status(results: list[StepResult]) -> None:
    files = LocalFiles()
    names = [step.name for step in STEPS]
    status = StatusFile(files, FakeClock(), 1, "server11", names, {"security": "off"})
    for result in results:
        status.update_step(result)
    status.update_node(Cycle(tuple(results)))


def alive() -> Any:
    return LocalFiles().try_lock(paths.AGENT_LOCK)


def shown(capfd: Out, *argv: str) -> str:
    with pytest.raises(SystemExit) as ended:
        main(argv)
    assert ended.value.code == 0
    return capfd.readouterr().out


def parsers() -> dict[str, Parser]:
    return dict(reference.parsers())


def test_every_command_is_in_the_table() -> None:
    assert sorted(parsers()) == sorted(COMMANDS)


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help_with_an_example_that_is_right(
    command: str, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    text = shown(capfd, *command.split(), "--help")
    assert_golden(f"help.{command.replace(' ', '-')}.txt", text)
    assert max(map(len, text.splitlines())) <= 80
    shell = text.rpartition("example: ")[2].replace("\\\n", "")
    example = shell.rpartition(";")[2].partition(">")[0].split()
    if example[0] == "systemctl":
        return
    words = example[2:] if example[0] == "sudo" else example[1:]
    assert " ".join(words).startswith(command)
    cli.make_parser().parse_args(words)


def test_help_lists_exit_codes_one_a_line(capfd: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    text = shown(capfd, "--help")
    assert_golden("help.txt", text)
    assert len(text.splitlines()) < 24, "one screen, with the prompt"
    assert main(["help", "--all"]) == Exit.OK
    text += capfd.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    for code in Exit:
        assert any(line.split()[:1] == [str(int(code))] for line in text.splitlines()), code


def test_every_option_has_help() -> None:
    for command, parser in parsers().items():
        for action in parser._actions:
            has_own = isinstance(action, argparse._SubParsersAction)  # each command below it has
            assert action.help or has_own, f"{command} {action.option_strings or action.dest}"


def test_version_prints_the_version(capfd: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    assert shown(capfd, "--version") == f"nodeagent {__version__}\n"
    monkeypatch.setattr(parser_module, "__build__", "1a2b3c4d")
    assert main(["version"]) == Exit.OK
    assert capfd.readouterr().out == f"nodeagent {__version__} (build 1a2b3c4d)\n"
    assert shown(capfd, "--version") == f"nodeagent {__version__} (build 1a2b3c4d)\n"


@pytest.mark.parametrize(
    "argv",
    [
        pytest.param(["help", "conquer"], id="help-for-an-unknown-command"),
        pytest.param(["completion", "csh"], id="unknown-shell"),
        pytest.param(["recover", "--plan", "--yes"], id="preview-and-change"),
        pytest.param(["conquer"], id="unknown-command"),
        pytest.param(["status", "--wiat"], id="unknown-option"),
        pytest.param(["user-data", "--role", "boss", "cluster.yaml"], id="unknown-role"),
        pytest.param(["secrets"], id="secrets-without-a-command"),
        pytest.param(["secrets", "new"], id="secrets-for-nowhere"),
        pytest.param(["apply", "--timeout", "soon"], id="time-out-of-text"),
        pytest.param(["apply", "--timeout", "0"], id="time-out-of-nothing"),
        pytest.param(["apply", "--timeout", "nan"], id="time-out-of-no-number"),
        pytest.param(["status", "--timeout", "inf"], id="time-out-without-end"),
    ],
)
def test_wrong_usage_exits_with_2(argv: list[str], capfd: Out) -> None:
    with pytest.raises(SystemExit) as ended:
        main(argv)
    assert ended.value.code == Exit.USAGE
    printed = capfd.readouterr()
    assert printed.out == ""
    assert "usage: nodeagent" in printed.err
    assert "_seconds" not in printed.err


def test_a_wrong_time_out_is_named(capfd: Out) -> None:
    with pytest.raises(SystemExit):
        main(["apply", "--timeout", "soon"])
    assert "argument --timeout: 'soon': a number of seconds above 0 is needed" in (
        capfd.readouterr().err
    )


@pytest.mark.parametrize(
    "command", ["run", "apply", "plan", "install", "before-engine", "before-daemons"]
)
def test_a_command_that_needs_root_exits_with_77_without_it(
    command: str, machine: Machine, spec: Path, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    machine.clock.on_wait = interrupt  # or `run` without its check would go on for ever
    before = dict(machine.files.texts)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    own = [] if command == "before-engine" else ["--spec", str(spec)]
    assert main([command, *own]) == Exit.NOT_ROOT
    assert capfd.readouterr().err == f"nodeagent: {command} needs root: sudo nodeagent {command}\n"
    assert machine.files.texts == before


@pytest.mark.parametrize(
    ("command", "platform", "has_spec", "code", "advice"),
    [
        ("drain", "linux", True, Exit.NOT_ROOT, "sudo nodeagent drain"),
        ("drain", "linux", False, Exit.NOT_ROOT, "directory, as in nodeagent drain CLUSTER"),
        ("drain", "darwin", False, Exit.USAGE, "directory, as in nodeagent drain CLUSTER"),
        ("install", "linux", False, Exit.NOT_ROOT, "sudo nodeagent install"),
        ("secrets rotate", "darwin", False, Exit.USAGE, "as in nodeagent secrets rotate CLUSTER"),
    ],
)
def test_sudo_is_advised_only_where_it_helps(
    command: str,
    platform: str,
    has_spec: bool,
    code: Exit,
    advice: str,
    spec: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(paths, "SPEC", spec if has_spec else spec.with_name("none"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: 1000)
        patch.setattr(sys, "platform", platform)
        with pytest.raises(NodeagentError) as raised:
            require_root(command)
    assert raised.value.exit_code == code
    assert advice in str(raised.value)


def test_another_users_file_is_replaced_without_root(
    spec: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a cluster's directory that several people share."""

    def refuse(*_arguments: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "chown", refuse)
    spec.chmod(0o664)
    LocalFiles().write(spec, "new", None)
    assert (spec.read_text(), spec.stat().st_mode & 0o777) == ("new", 0o664)


def test_before_an_engine_starts_its_options_are_made_such_that_it_can(machine: Machine) -> None:
    store = {"cluster-store": "consul://127.0.0.1:8500"}
    machine.files.texts[paths.DAEMON_JSON] = json.dumps({**store, "debug": True})
    machine.files.texts[paths.ENGINE_RECORD] = json.dumps({"options": store})
    assert main(["before-engine"]) == Exit.OK
    assert json.loads(machine.files.texts[paths.DAEMON_JSON]) == {"debug": True}


def test_before_daemons_start_another_machines_state_is_moved_away(
    machine: Machine, spec: Path
) -> None:
    recorded = json.dumps({"cluster": "demo", "machine_id": "another", "security": "off"})
    machine.files.texts[paths.IDENTITY] = recorded
    assert main(["before-daemons", "--spec", str(spec)]) == Exit.WAITING, "the Engine runs"
    machine.systemd.stop(paths.ENGINE_UNIT)
    assert main(["before-daemons", "--spec", str(spec)]) == Exit.OK
    assert machine.files.texts[paths.QUARANTINE / "1" / "identity.json"] == recorded


def test_before_an_engine_starts_what_cannot_be_read_is_reported(
    machine: Machine, capfd: Out
) -> None:
    machine.files.texts[paths.DAEMON_JSON] = "{"
    assert main(["before-engine"]) == Exit.WAITING
    assert "could not read /etc/docker/daemon.json: line 1" in capfd.readouterr().err


@pytest.mark.parametrize(
    "argv",
    [
        pytest.param(["apply", "--spec"], id="apply"),
        pytest.param(["plan", "--spec"], id="plan"),
        pytest.param(["run", "--spec"], id="run"),
        pytest.param(["validate"], id="validate"),
        pytest.param(["user-data", "--role", "server"], id="user-data"),
    ],
)
@pytest.mark.usefixtures("machine")
def test_a_wrong_spec_exits_with_78_and_names_its_line(
    argv: list[str], spec: Path, capfd: Out
) -> None:
    spec.write_text(SPEC.replace("servers: 1", "servers: many"))
    assert main([*argv, str(spec)]) == Exit.BAD_SPEC
    printed = capfd.readouterr()
    assert printed.out == ""
    assert f"{spec}:3: servers: found 'many'" in printed.err


def test_run_notifies_systemd_that_the_spec_is_wrong(machine: Machine, spec: Path) -> None:
    spec.write_text("")
    assert main(["run", "--spec", str(spec)]) == Exit.BAD_SPEC
    [status] = [values["STATUS"] for values in machine.systemd.notifications if "STATUS" in values]
    assert status.startswith(f"blocked: {spec}")
    assert not any("READY" in values for values in machine.systemd.notifications)


def test_a_second_concurrent_run_is_refused(machine: Machine, spec: Path, capfd: Out) -> None:
    machine.files.held.add(paths.AGENT_LOCK)
    assert main(["run", "--spec", str(spec)]) == Exit.WAITING
    assert "could not run alongside another nodeagent" in capfd.readouterr().err


def test_apply_until_ready_exits_with_0(machine: Machine, spec: Path, capfd: Out) -> None:
    assert main(["apply", "--spec", str(spec)]) == Exit.OK
    printed = capfd.readouterr().out
    assert "ok  consul    Consul 1.21.0 at 10.10.0.11" in printed
    last = printed.splitlines()[-1]
    assert last.startswith("ready: manager in Swarm ")
    assert last.endswith("changes made)")
    assert machine.engine.inits == 1


@pytest.mark.usefixtures("machine")
def test_apply_again_makes_no_change(spec: Path, capfd: Out) -> None:
    main(["apply", "--spec", str(spec)])
    capfd.readouterr()
    assert main(["apply", "--spec", str(spec)]) == Exit.OK
    assert capfd.readouterr().out.splitlines()[-1].endswith("(0 changes made)")


def test_apply_that_is_blocked_exits_with_3(machine: Machine, spec: Path, capfd: Out) -> None:
    machine.files.texts[paths.DAEMON_JSON] = "{"
    assert main(["apply", "--spec", str(spec)]) == Exit.BLOCKED
    assert "blocked at engine: /etc/docker/daemon.json cannot be read" in capfd.readouterr().out


@pytest.mark.usefixtures("machine")
def test_apply_that_waits_too_long_exits_with_6(spec: Path, capfd: Out) -> None:
    spec.write_text(
        SPEC.replace("servers: 1", "servers: 3").replace("[]", "[10.10.0.12, 10.10.0.13]")
    )
    assert main(["apply", "--spec", str(spec), "--timeout", "30"]) == Exit.WAITING
    assert "waiting at quorum" in capfd.readouterr().out.splitlines()[-1]


@pytest.mark.parametrize("words", ["plan", "apply --plan"])
def test_plan_exits_with_0_and_changes_nothing(
    words: str, machine: Machine, spec: Path, capfd: Out
) -> None:
    before = dict(machine.files.texts)
    assert main([*words.split(), "--spec", str(spec)]) == Exit.OK
    assert "write /var/lib/nodeagent/identity.json" in capfd.readouterr().out
    assert machine.files.texts == before


@pytest.mark.usefixtures("machine")
def test_plan_can_print_json(spec: Path, capfd: Out) -> None:
    assert main(["plan", "--json", "--spec", str(spec)]) == Exit.OK
    plan = json.loads(capfd.readouterr().out)
    assert_fits(plan, "plan.schema.json")
    assert list(plan["steps"]) == [step.name for step in STEPS]


def test_plan_that_is_blocked_exits_with_3(machine: Machine, spec: Path) -> None:
    main(["apply", "--spec", str(spec)])
    machine.files.texts[paths.DAEMON_JSON] = "{"
    assert main(["plan", "--spec", str(spec)]) == Exit.BLOCKED


def test_plan_shows_a_change_of_role(machine: Machine, spec: Path, capfd: Out) -> None:
    machine.files.write(paths.IDENTITY, '{"role": "worker"}', 0o600)
    assert main(["plan", "--spec", str(spec)]) == Exit.OK
    assert capfd.readouterr().out.split() == ["role", "write", str(paths.IDENTITY)]


def test_leave_says_when_the_node_is_in_no_cluster(
    machine: Machine, spec: Path, capfd: Out
) -> None:
    assert main(["leave", "--spec", str(spec)]) == Exit.OK
    assert "this node is in no cluster" in capfd.readouterr().out
    assert machine.systemd.units[paths.AGENT_UNIT].is_active


def test_leave_says_what_it_waits_for_and_exits_with_6(
    machine: Machine, spec: Path, capfd: Out
) -> None:
    machine.files.write(paths.IDENTITY, '{"role": "server"}', 0o600)
    machine.systemd.units[paths.SYSTEM_ENGINE_UNIT] = Unit("loaded", "activating", "", "enabled")
    assert main(["leave", "--spec", str(spec), "--timeout", "2"]) == Exit.WAITING
    printed = capfd.readouterr().out.splitlines()
    assert printed[-1] == "waiting at leave for the System Engine to answer on its socket"


@pytest.mark.usefixtures("machine")
def test_a_script_drops_the_swarm_only_with_yes(capfd: Out) -> None:
    assert main(["leave", "--drop-swarm"]) == Exit.BLOCKED
    assert capfd.readouterr().err.endswith("run: nodeagent leave --drop-swarm --yes\n")


def test_reset_refuses_with_a_message(machine: Machine, capfd: Out) -> None:
    machine.files.write(paths.IDENTITY, '{"role": "server"}', 0o600)
    assert main(["reset"]) == Exit.BLOCKED
    assert "nodeagent leave" in capfd.readouterr().err
    machine.files.write(paths.SECRETS, '{"cluster_key": "…"}', 0o600)
    assert main(["reset", "--force"]) == Exit.BLOCKED
    assert "nodeagent reset --force --drop-secrets" in capfd.readouterr().err
    assert main(["reset", "--force", "--drop-secrets"]) == Exit.BLOCKED
    assert capfd.readouterr().err.endswith("run: nodeagent reset --force --drop-secrets --yes\n")
    with machine.files.try_lock(paths.AGENT_LOCK):
        assert main(["reset", "--force", "--drop-secrets", "--yes"]) == Exit.BLOCKED
    assert "the agent is running" in capfd.readouterr().err
    assert machine.files.exists(paths.IDENTITY)
    assert main(["reset", "--force", "--drop-secrets", "--yes"]) == Exit.OK
    assert not machine.files.exists(paths.STATE)


def test_plan_that_could_not_observe_exits_with_6(
    machine: Machine, spec: Path, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> str:
        raise HostError("read", path, "Input/output error")

    monkeypatch.setattr(machine.files, "read", refuse)
    assert main(["plan", "--spec", str(spec)]) == Exit.WAITING
    assert "Input/output error" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("scenario", "code"),
    [("ready", Exit.OK), ("waiting", Exit.WAITING), ("failing", Exit.WAITING),
     ("blocked", Exit.BLOCKED)],
)  # fmt: skip
@pytest.mark.usefixtures("run_directory")
def test_status_shows_a_running_agent(scenario: str, code: Exit, capfd: Out) -> None:
    write_status(SCENARIOS[scenario])
    with alive():
        assert main(["status"]) == code
        assert capfd.readouterr().out.startswith(f"server11: {scenario}")
        assert main(["status", "--json"]) == code
    assert_fits(json.loads(capfd.readouterr().out), "status.schema.json")


@pytest.mark.usefixtures("run_directory")
def test_a_fix_is_one_line_in_a_pipe(capfd: Out) -> None:
    """It is a command, which somebody copies or a script looks for."""
    write_status(SCENARIOS["blocked"])
    with alive():
        main(["status"])
    fixes = [line for line in capfd.readouterr().out.splitlines() if " fix: " in line]
    assert [fix.strip() for fix in fixes] == [
        f"fix: {step.fix}" for step in SCENARIOS["blocked"] if step.fix
    ]


@pytest.mark.usefixtures("machine")
def test_a_fix_in_a_plan_is_one_line_in_a_pipe(spec: Path, capfd: Out) -> None:
    spec.write_text(SPEC.replace("security: off", ""))
    main(["apply", "--spec", str(spec)])  # as far as to the secrets, which are missing
    capfd.readouterr()
    main(["plan", "--spec", str(spec)])
    [fix] = [line for line in capfd.readouterr().out.splitlines() if " fix: " in line]
    assert fix.endswith("from /etc/nodeagent/secrets.json of another server")


@pytest.mark.usefixtures("run_directory")
def test_status_of_an_agent_that_has_ended_never_exits_with_0(capfd: Out) -> None:
    write_status(READY)
    with alive():
        assert main(["status"]) == Exit.OK
    assert main(["status"]) == Exit.WAITING
    assert "nodeagent is not running" in capfd.readouterr().out


@pytest.mark.usefixtures("run_directory")
def test_status_says_that_the_agent_has_not_run_yet(
    spec: Path, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "SPEC", spec)
    assert main(["status"]) == Exit.WAITING
    assert capfd.readouterr().out.startswith("nodeagent has not run since this machine booted")
    assert main(["status", "--json"]) == Exit.WAITING
    assert json.loads(capfd.readouterr().out) is None


@pytest.mark.usefixtures("run_directory")
def test_status_wait_gives_up_and_says_what_it_waited_for(capfd: Out) -> None:
    write_status(SCENARIOS["waiting"])
    with alive():
        assert main(["status", "--wait", "--timeout", "0.15"]) == Exit.WAITING
    printed = capfd.readouterr()
    assert printed.err.startswith("waiting at quorum for Consul's quorum: 1 of 3 servers are alive")
    assert printed.err.count("\n") == 1, "one line for each change, not for each poll"
    assert printed.out.startswith("server11: waiting at quorum")


@pytest.mark.usefixtures("run_directory")
def test_status_wait_returns_when_ready(capfd: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    from nodeagent.machine.clock import SystemClock

    write_status(SCENARIOS["waiting"])

    def wait(_self: SystemClock, _timeout_s: float) -> bool:
        write_status(READY)
        return False

    monkeypatch.setattr(SystemClock, "wait", wait)
    with alive():
        assert main(["status", "--wait"]) == Exit.OK
    assert capfd.readouterr().out.startswith("server11: ready")


@pytest.mark.usefixtures("run_directory")
def test_status_watch_as_json_is_a_line_for_each_change(
    capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    from nodeagent.machine.clock import SystemClock

    calls = iter([SCENARIOS["waiting"], READY])

    def wait(_self: SystemClock, _timeout_s: float) -> bool:
        results = next(calls, None)
        if results is None:
            raise KeyboardInterrupt
        write_status(results)
        return False

    monkeypatch.setattr(SystemClock, "wait", wait)
    with alive():
        assert main(["status", "--watch", "--json"]) == 130
    lines = [json.loads(line) for line in capfd.readouterr().out.splitlines()]
    assert [line and line["state"] for line in lines] == [None, "waiting", "ready"]


def test_validate_accepts_a_valid_spec(spec: Path, capfd: Out) -> None:
    assert main(["validate", str(spec)]) == Exit.OK
    assert capfd.readouterr().out == f"{spec}: valid\n"
    assert main(["validate", "--json", str(spec)]) == Exit.OK
    assert json.loads(capfd.readouterr().out)["cluster"] == "demo"


def test_schema_is_json(capfd: Out) -> None:
    assert main(["schema"]) == Exit.OK
    assert json.loads(capfd.readouterr().out)["title"] == "nodeagent node.yaml"


@pytest.mark.parametrize("role", ["server", "worker"])
def test_user_data_is_written_for_each_role(role: str, spec: Path, capfd: Out) -> None:
    spec.write_text(f"{SECURED}security: off\n")
    assert main(["user-data", "--role", role, str(spec)]) == Exit.OK
    assert f"role: {role}" in capfd.readouterr().out


def test_new_secrets_are_for_their_owner_alone(tmp_path: Path, capfd: Out) -> None:
    path = tmp_path / "secrets.json"
    assert main(["secrets", "new", str(path)]) == Exit.OK
    printed = capfd.readouterr()
    assert printed.err == ""
    assert printed.out.count("\n") == 1
    assert printed.out.startswith(f"{path}: the keys of a new cluster. Keep it safe")
    assert f"nodeagent user-data --secrets {path} " in printed.out
    assert path.stat().st_mode & 0o777 == 0o600
    cluster_secrets.parse(path.read_text(), "secrets.json", "server", LocalPki())
    assert json.loads(path.read_text())["cluster_key"] not in printed.out


@pytest.mark.parametrize("in_the_way", ["keys", "a-directory"])
def test_secrets_are_never_written_over(in_the_way: str, keys: Path, capfd: Out) -> None:
    path = keys if in_the_way == "keys" else keys.with_name("empty")
    keys.with_name("empty").mkdir()
    before = keys.read_text()
    assert main(["secrets", "new", str(path)]) == Exit.USAGE
    printed = capfd.readouterr()
    assert printed.out == ""
    refusal = f"nodeagent: {path} is there already, and a lost cluster key is a "
    assert printed.err.startswith(refusal)
    assert keys.read_text() == before


def test_new_secrets_on_standard_output(capfd: Out) -> None:
    assert main(["secrets", "new", "-"]) == Exit.OK
    cluster_secrets.parse(capfd.readouterr().out, "-", "server", LocalPki())
    assert not Path("-").exists()


@pytest.mark.usefixtures("machine")
def test_what_is_read_in_each_round_cannot_be_standard_input(capfd: Out) -> None:
    assert main(["apply", "--spec", "-"]) == Exit.USAGE
    assert "--spec needs a file here" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("mute", "hint"),
    [
        pytest.param("host.dsn", "did you mean host.dns?", id="nearly-a-check"),
        pytest.param("frob.*", "nodeagent diagnose --list names all", id="nothing-like-it"),
        pytest.param("host.*", None, id="a-pattern"),
    ],
)
def test_a_muted_check_that_does_not_exist_is_warned_of(
    mute: str, hint: str | None, spec: Path, capfd: Out
) -> None:
    """And no more: the node of a spec that names a check of another release still runs."""
    spec.write_text(f"{SPEC}diagnose: {{mute: ['{mute}']}}\n")
    assert main(["validate", str(spec)]) == Exit.OK
    warning = f"{spec}: diagnose.mute: no check is called '{mute}' ({hint})\n" if hint else ""
    assert capfd.readouterr().err == warning


def test_two_clusters_have_different_keys(keys: Path) -> None:
    assert main(["secrets", "new", str(keys.with_name("other.json"))]) == Exit.OK
    assert keys.read_text() != keys.with_name("other.json").read_text()


@pytest.mark.parametrize("role", ["server", "worker"])
def test_user_data_of_a_secured_cluster_has_its_secrets(
    role: str, spec: Path, keys: Path, capfd: Out
) -> None:
    spec.write_text(SECURED)
    assert main(["user-data", "--role", role, "--secrets", str(keys), str(spec)]) == Exit.OK
    printed = capfd.readouterr()
    assert (json.loads(keys.read_text())["cluster_key"] in printed.out) == (role == "server")
    assert "gossip_key" in printed.out or role == "server"


@pytest.mark.parametrize(
    ("cluster", "argv", "code", "says"),
    [
        pytest.param(SECURED, [], Exit.USAGE, "add --secrets secrets.json", id="no-secrets"),
        pytest.param(
            f"{SECURED}security: off\n",
            ["--secrets", "{keys}"],
            Exit.USAGE,
            "--secrets has no use",
            id="security-off",
        ),
        pytest.param(
            SECURED,
            ["--secrets", "{keys}.none"],
            Exit.BAD_SPEC,
            "{keys}.none: there is no such file (nodeagent secrets new creates",
            id="no-such-file",
        ),
        pytest.param(
            SECURED, ["--secrets", "{top}"], Exit.BAD_SPEC, "it must be a file", id="a-directory"
        ),
        pytest.param(
            SECURED,
            ["--secrets", "{keys}/none"],
            Exit.BAD_SPEC,
            "{keys}/none: there is no such file",
            id="below-a-file",
        ),
        pytest.param(
            SECURED,
            ["--secrets", "{spec}"],
            Exit.BAD_SPEC,
            "{spec}: others can read or change it; it must be a file of yours or root's with mode "
            "600 (chmod 600 {spec})",
            id="open-to-others",
        ),
        pytest.param(
            SECURED, ["--secrets", "{bad}"], Exit.BAD_SPEC, "{bad}:1: is not JSON", id="not-json"
        ),
    ],
)
def test_user_data_that_cannot_be_made_says_how(
    cluster: str, argv: list[str], code: Exit, says: str, spec: Path, keys: Path, capfd: Out
) -> None:
    bad = keys.with_name("bad.json")
    bad.write_text("…")
    bad.chmod(0o600)
    spec.write_text(cluster)
    spec.chmod(0o644)
    paths_by_name = {"keys": keys, "spec": spec, "bad": bad, "top": keys.parent}
    words = [word.format(**paths_by_name) for word in argv]
    assert main(["user-data", "--role", "server", *words, str(spec)]) == code
    printed = capfd.readouterr()
    assert printed.out == ""
    assert says.format(**paths_by_name) in printed.err
    assert printed.err.count("\n") == 1


@pytest.mark.parametrize(
    ("argv", "arguments"),
    [
        ([], (None, None, True)),
        (["--spec", "a", "--no-start"], (Path("a"), None, False)),
        (["--secrets", "b"], (None, Path("b"), True)),
        (["--spec", "a", "--secrets", "b"], (Path("a"), Path("b"), True)),
    ],
    ids=["nothing", "a-spec", "secrets", "both"],
)
def test_install_is_given_what_is_said(
    argv: list[str], arguments: object, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def record(host: Host, spec: Path | None, secrets: Path | None, *, start: bool) -> None:
        assert host is machine.host
        calls.append((spec, secrets, start))

    calls: list[object] = []
    monkeypatch.setattr(install, "install", record)
    assert main(["install", *argv]) == Exit.OK
    assert calls == [arguments]


@pytest.mark.parametrize(("level", "priority"), [("info", "<6>"), ("warning", "<4>")])
def test_the_journal_gets_priorities(
    level: str, priority: str, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    at = os.fstat(sys.stderr.fileno())
    monkeypatch.setenv("JOURNAL_STREAM", f"{at.st_dev}:{at.st_ino}")
    log_call = {"info": logging.Logger.info, "warning": logging.Logger.warning}[level]

    def act() -> dict[str, Any]:
        log_call(logging.getLogger("nodeagent.test"), "hello")
        return {}

    call_within_schema(monkeypatch, act)
    assert main(["schema"]) == Exit.OK
    assert capfd.readouterr().err == f"{priority}hello\n"


def call_within_schema(monkeypatch: pytest.MonkeyPatch, act: Callable[[], dict[str, Any]]) -> None:
    from nodeagent.spec import json_schema

    monkeypatch.setattr(json_schema, "json_schema", act)


BROKEN = {"outcome": "fail", "check": "host.disk.space", "sentence": "/ is full"}


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        pytest.param(json.dumps({"verdict": BROKEN}), "/ is full", id="broken"),
        pytest.param(
            json.dumps({"verdict": {**BROKEN, "check": "ag.status"}}), "", id="nothing-new"
        ),
        pytest.param(json.dumps({"verdict": {**BROKEN, "outcome": "ok"}}), "", id="healthy"),
        pytest.param(json.dumps({"verdict": BROKEN})[:40], "", id="cut-off"),
        pytest.param("[]", "", id="of-another-shape"),
        pytest.param('{"verdict": {"outcome": "fail"}}', "", id="half-of-it"),
        pytest.param("", "", id="silent"),
        pytest.param(HostError("run", "diagnose", "no answer in 30 s"), "", id="hung"),
    ],
)
def test_the_agent_gets_the_cause_from_a_diagnosis(
    answer: str | HostError, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*_words: str, timeout_s: float) -> str:
        assert timeout_s < 60, "the watchdog ends who waits longer"
        if isinstance(answer, HostError):
            raise answer
        return answer

    monkeypatch.setattr("nodeagent.machine.process.subprocesses.run", run)
    assert loop.find_cause_when_stuck() == cause


@pytest.mark.parametrize(
    ("runtime", "engine_is_enabled", "token", "command"),
    [
        pytest.param(
            "container",
            True,
            "a-canary",
            "docker --host=unix:///run/nodeagent-engine/docker.sock exec --interactive "
            "--env=CONSUL_HTTP_TOKEN consul consul members -detailed",
            id="in-its-container",
        ),
        pytest.param(
            "container",
            False,
            "a-canary",
            "/var/lib/nodeagent/consul/bin/consul members -detailed",
            id="under-systemd",
        ),
        pytest.param(
            *("binary", False, "", "/var/lib/nodeagent/consul/bin/consul members -detailed"),
            id="binary",
        ),
    ],
)
def test_consuls_own_command_gets_the_token_and_shows_it_to_nobody(
    runtime: str,
    token: str,
    command: str,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    *,
    engine_is_enabled: bool,
) -> None:
    became: list[tuple[str, str]] = []

    def become(_file: str, words: list[str], environment: dict[str, str]) -> None:
        became.append((" ".join(words), environment["CONSUL_HTTP_TOKEN"]))
        raise SystemExit

    for name, text in {
        "SPEC": f"{SPEC}consul: {{runtime: {runtime}, archive: /x, sha256: {'a' * 64}}}\n",
        "CONSUL_TOKENS": json.dumps({"token": token}) if token else None,
        "SYSTEM_ENGINE_AT_BOOT": "[Unit]" if engine_is_enabled else None,
    }.items():
        monkeypatch.setattr(paths, name, tmp_path / name)
        if text:
            (tmp_path / name).write_text(text)
    monkeypatch.setattr(os, "execvpe", become)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(SystemExit):
        main(["consul", "members", "-detailed"])
    assert became == [(command, token)]
