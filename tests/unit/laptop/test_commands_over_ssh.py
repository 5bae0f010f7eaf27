"""`status`, `changes`, `drain`, `update`, `backup` and `logs` with a cluster's directory.

The commands in the tables are those that a node of the last release takes.
"""

from __future__ import annotations

import hashlib
import json
import threading
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.commands.cluster_argument import open_cluster
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Exit, LoginError
from nodeagent.diagnose.baseline.changes import BaselineDigest
from nodeagent.laptop import encryption
from nodeagent.laptop.push.push import Pusher, Rollout
from nodeagent.laptop.ssh import cluster
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.backups import backup_names
from nodeagent.shared.reports.backup_list import ListedVolume
from nodeagent.spec.keys import Cluster
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.core.log_samples import KEY, ORDINARY_LINES
from tests.unit.expect import GOLDEN
from tests.unit.laptop.answering_machines import (
    ADDRESSES,
    STATUS,
    Machines,
    cluster_status,
    machines,
    printed,
)
from tests.unit.laptop.fake_ssh import FakePipe

__all__ = ["machines"]
Out = pytest.CaptureFixture[str]
DONE = RemoteResult(0, "done\n", "")
USABLE = {"Spec": {"Role": "worker", "Availability": "active"}, "Status": {"State": "ready"}}
SWARM_NODES = [{"ID": name, "Description": {"Hostname": name}, **USABLE} for name in ADDRESSES]
NO_CONSUL = printed({"sentence": "Consul is down", "nodes": [], "services": []}, Exit.WAITING)
BACKUP = backup_names.file_name("demo", 1.7e9, hashlib.sha256(b"content").hexdigest())
BACKUP_PATH = str(paths.BACKUPS / BACKUP)
CHANGE = {"at": 1.7e9, "sentence": "/etc/hosts has changed"}
NODE_CHANGES = {"node": "worker1", "compared_with": "told", "sibling": "", "since": 0}
CHANGES = printed({"nodes": [{**NODE_CHANGES, "changes": [CHANGE], "left_out": 0}]})
JOURNAL = "journalctl --unit=nodeagent.service --output=short-unix --no-hostname --all --no-pager"


def golden(name: str, exit_code: int = 0) -> RemoteResult:
    return RemoteResult(exit_code, (GOLDEN / name).read_text("utf-8"), "")


def backup_list(*names: str) -> RemoteResult:
    rest = {"taken_at": 1.7e9, "size": 7, "is_here": True, "is_sent": False}
    backups = [{"name": name, **rest} for name in names]
    return printed({"sentence": "fresh", "backups": backups, "keepers": [], "failures": {}})


# -- any machine that answers


def test_a_wrong_line_is_named_and_another_machine_answers(machines: Machines, capfd: Out) -> None:
    machines.hostnames["server1"] = "worker1"
    assert main(["status", "demo", "--json"]) == Exit.OK
    output, errors = capfd.readouterr()
    assert len(json.loads(output)["nodes"]) == len(ADDRESSES)
    assert "server1 has the login 192.0.2.11, where worker1 answers: correct its line" in errors
    assert main(["status", "demo", "--node", "server1"]) == Exit.BLOCKED
    assert "server1" not in machines.asked_for(STATUS)


def test_only_one_server_is_asked_if_it_answers(machines: Machines, capfd: Out) -> None:
    assert main(["status", "demo", "--json"]) == Exit.OK
    assert_fits(json.loads(capfd.readouterr().out), "cluster.schema.json")
    assert machines.calls == [("server1", STATUS)]


def test_machines_that_hang_are_not_waited_for(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_ended = threading.Event()
    gave_up: list[bool] = []

    def hang() -> RemoteResult:
        gave_up.append(not has_ended.wait(10))
        return NO_CONSUL

    monkeypatch.setattr(cluster, "HEAD_START_S", 0.01)
    machines.own_answers |= {("server1", STATUS): hang, ("server2", STATUS): hang}
    machines.own_answers["server3", STATUS] = NO_CONSUL
    assert main(["status", "demo"]) == Exit.OK
    has_ended.set()
    assert not any(gave_up)


def test_a_server_that_answers_just_after_a_worker_is_preferred(
    machines: Machines, capfd: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a server knows the tasks."""
    worker_is_asked = threading.Event()

    def answer_of_worker() -> RemoteResult:
        worker_is_asked.set()
        return cluster_status()

    def answer_of_server() -> RemoteResult:
        assert worker_is_asked.wait(10)
        threading.Event().wait(0.1)  # until the worker's answer has arrived
        return cluster_status()

    monkeypatch.setattr(cluster, "HEAD_START_S", 1.0)
    machines.off = {"server2", "server3"}
    machines.own_answers["server1", STATUS] = answer_of_server
    machines.own_answers["worker1", STATUS] = answer_of_worker
    assert main(["status", "demo"]) == Exit.OK
    assert "Reported by: server1" in capfd.readouterr().out


def test_if_none_answers_each_cause_is_named(machines: Machines, capfd: Out) -> None:
    machines.off = {"server1", "worker1"}
    machines.own_answers["server2", STATUS] = NO_CONSUL
    machines.own_answers["server3", STATUS] = RemoteResult(127, "", "sh: not found")
    assert main(["status", "demo"]) == Exit.WAITING
    assert capfd.readouterr().out.splitlines() == [
        "no machine gives an answer:",
        "  server1: ssh: connect to host 192.0.2.11 port 22: Connection timed out",
        "  on server2: Consul is down",
        "  on server3: nodeagent is not installed",
        "  worker1: ssh: connect to host 192.0.2.21 port 22: Connection timed out",
    ]


@pytest.mark.parametrize("output", ["", "null", "[1]", '{"nodes": [7], "state": []}', "\x1b[2J{"])
@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("status demo", STATUS),
        ("diagnose demo --node worker1", "diagnose --json"),
        ("changes demo", "changes --cluster --json"),
        ("status demo --node worker1", "status --json"),
        ("update demo", "update --json"),
        ("backup demo", "backup --json"),
    ],
)
def test_an_unclear_answer_is_no_crash(
    typed: str, sent: str, output: str, machines: Machines
) -> None:
    machines.answers[sent] = RemoteResult(0, output, "")
    assert main(typed.split()) == Exit.WAITING


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("drain demo worker1", "drain --timeout=300 worker1"),
        ("drain demo --back Worker1", "drain --back worker1"),
        ("drain --force demo worker9 --timeout 20", "drain --timeout=20 --force worker9"),
        ("update demo --now", "update --now"),
        ("backup demo --now", "backup --now"),
        (
            f"restore demo secret/db --file {BACKUP}",
            f"restore --directory=demo --ask --file={BACKUP_PATH} secret/db",
        ),
    ],
)
def test_a_change_goes_to_one_server_only(typed: str, sent: str, machines: Machines) -> None:
    machines.off = {"server1"}
    machines.answers[STATUS] = cluster_status(server1="missing", server2="paused")
    machines.swarm = {"nodes": SWARM_NODES}
    machines.answers[sent] = DONE
    machines.answers["backup --json"] = backup_list()
    assert main(typed.split()) == Exit.OK
    assert machines.asked_for(sent) == ["server3"]
    machines.answers[sent] = LoginError("log in to", "there", "Connection reset")
    assert main(typed.split()) == Exit.WAITING
    assert machines.asked_for(sent) == ["server3", "server3"]


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("drain demo worker1", "drain --timeout=300 --force worker1"),
        ("update demo --now", "update --now --force"),
    ],
)
def test_data_on_a_node_stops_a_command_here_whichever_release_the_servers_have(
    typed: str, sent: str, machines: Machines, capfd: pytest.CaptureFixture[str]
) -> None:
    template = {"ContainerSpec": {"Mounts": [{"Type": "volume", "Source": "data"}]}}
    spec = {"Name": "db", "Mode": {"Replicated": {}}, "TaskTemplate": template}
    task = {"ServiceID": "1", "NodeID": "worker1", "DesiredState": "running"}
    machines.swarm = {
        "nodes": SWARM_NODES,
        "services": [{"ID": "1", "Version": {"Index": 1}, "Spec": spec}],
        "tasks": [{**task, "Status": {"State": "running"}}],
    }
    assert main(typed.split()) == Exit.BLOCKED
    assert "--constraint-add node.hostname==worker1 db\n" in capfd.readouterr().err
    machines.answers[sent] = DONE
    assert main([*typed.split(), "--force"]) == Exit.OK


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("status demoo", "there is no directory demoo"),
        ("drain demoo", "there is no directory demoo, and this machine is not a node"),
        ("drain demoo worker1", "there is no directory demoo"),
        ("backup demoo --now", "there is no directory demoo, and this machine is not a node"),
        ("backup .", ". has none of machines.txt"),
        ("drain demo --back", "name the node: nodeagent drain demo --back NODE"),
        ("status --node worker1", "--node needs the cluster directory"),
        ("status demo --node worker1 --cluster", "drop one"),
        ("status demo --steps", "--steps is for one node"),
        ("logs demo --node worker7", "has no worker7"),
        ("diagnose demo --bundle b.json", "--bundle does not work over SSH"),
        ("diagnose demo --timeout 5", "--timeout is the limit of --wait"),
        ("changes demo --digest", "--digest is for one node"),
        ("changes demo --node worker1 --revert hosts", "needs the full path"),
        ("backup --download here", "--download needs the cluster directory"),
        ("backup demo --unpack here", "--unpack is for a file on this computer"),
        (f"backup demo ../{BACKUP} --download here", "is not a name that"),
        (f"restore demo db --file {BACKUP}", "or KIND/NAME"),
        (f"restore demo volume/db --file {BACKUP}", "or KIND/NAME"),
        (f"restore demo secret/db --file ../{BACKUP}", "is not a name that"),
        (f"restore demo secret/db --file {BACKUP} --at 2026-01-01", "--at cannot be combined"),
        (f"restore demo secret/db --file {BACKUP} --secrets keys", "only on a server"),
    ],
)
def test_a_mistake_gets_one_sentence(
    typed: str, message: str, machines: Machines, capfd: Out
) -> None:
    assert main(typed.split()) == Exit.USAGE
    [line] = capfd.readouterr().err.splitlines()
    assert message in line
    assert machines.calls == []


# -- status


def test_a_listed_machine_that_the_cluster_lacks_is_shown(machines: Machines, capfd: Out) -> None:
    machines.answers[STATUS] = cluster_status(worker1=None)
    assert main(["status", "demo"]) == Exit.WAITING
    text = capfd.readouterr().out
    assert "worker1  worker  missing  " in text
    assert "worker1: listed in demo/machines.txt, but not in the cluster" in text


def test_status_waits_at_the_machine_that_has_answered(machines: Machines) -> None:
    machines.own_answers |= {(name, STATUS): NO_CONSUL for name in ADDRESSES if name != "worker1"}
    machines.answers[STATUS] = cluster_status(server1="waiting")
    machines.clock.on_wait = lambda: machines.answers.update({STATUS: cluster_status()})
    assert main(["status", "demo", "--wait"]) == Exit.OK
    assert machines.asked_for(STATUS)[3:] == ["worker1", "worker1"]


def test_one_nodes_steps_say_where_to_run_the_fix(machines: Machines, capfd: Out) -> None:
    machines.own_answers["worker1", "status --json"] = golden("status.blocked.json", Exit.BLOCKED)
    assert main(["status", "demo", "--node", "worker1"]) == Exit.BLOCKED
    text = capfd.readouterr().out
    assert " fix: " in text
    assert text.endswith("on worker1: ssh root@192.0.2.21\n")
    machines.off = {"worker1"}
    machines.clock.on_wait = machines.off.clear
    assert main(["status", "demo", "--node", "worker1", "--wait", "--timeout", "5"]) == Exit.BLOCKED


# -- changes, drain, update


@pytest.mark.parametrize(
    ("typed", "machine", "sent"),
    [
        ("--since @1000", "server1", "changes --cluster --since=@1000 --json"),
        ("--node worker1", "worker1", "changes --json"),
        ("--node worker1 --like digest", "worker1", "changes --like=- --json"),
        ("--node worker1 --digest", "worker1", "changes --digest"),
        ("--node worker1 --record-baseline", "worker1", "changes --record-baseline"),
        ("--node worker1 --revert /etc/hosts", "worker1", "changes --revert=/etc/hosts"),
    ],
)
def test_changes_shows_what_has_changed_on_a_node(
    typed: str, machine: str, sent: str, machines: Machines, capfd: Out
) -> None:
    digest = BaselineDigest("worker2", 1.7e9, {}, ()).dump()
    Path("digest").write_text(digest)
    machines.answers[sent] = CHANGES
    assert main(["changes", "demo", *typed.split()]) == Exit.OK
    assert machines.calls == [(machine, sent)]
    assert machines.stdin == (digest.encode() if "--like" in typed else b"")
    assert "/etc/hosts has changed" in capfd.readouterr().out


def test_drain_uses_the_host_name_and_advises_for_this_computer(
    machines: Machines, capfd: Out
) -> None:
    machines.answers[STATUS] = RemoteResult(
        0, cluster_status().output.replace("worker1", "web-1"), ""
    )
    machines.swarm = {"nodes": SWARM_NODES}
    advice = "correct that; or: sudo nodeagent drain --force web-1\n"
    machines.answers["drain --timeout=300 web-1"] = RemoteResult(Exit.BLOCKED, advice, "")
    assert main(["drain", "demo", "worker1"]) == Exit.BLOCKED
    assert capfd.readouterr().out == "correct that; or: nodeagent drain demo --force web-1\n"
    assert main(["drain", "demo", "web-9"]) == Exit.BLOCKED
    assert capfd.readouterr().err.endswith("see nodeagent status demo\n")


@pytest.mark.usefixtures("machines")
@pytest.mark.parametrize("verb", ["drain", "restore"])
def test_on_a_node_a_single_word_is_no_cluster(
    verb: str, monkeypatch: pytest.MonkeyPatch, capfd: Out
) -> None:
    paths.SPEC.parent.mkdir()
    paths.SPEC.touch()
    Path("worker1").mkdir()
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert main([verb, "worker1"]) == Exit.NOT_ROOT
    assert f"sudo nodeagent {verb}" in capfd.readouterr().err


def test_update_lists_with_advice_for_this_computer(machines: Machines, capfd: Out) -> None:
    machines.answers["update --json"] = golden("update.server.json")
    assert main(["update", "demo", "--plan"]) == Exit.OK
    assert capfd.readouterr().out.endswith("to start now:\n  nodeagent update demo --now\n")
    assert main(["update", "demo", "--json"]) == Exit.OK
    expected = golden("update.server.json").output.replace(
        "sudo nodeagent update", "nodeagent update demo"
    )
    assert capfd.readouterr().out == expected
    machines.answers["update --json"] = RemoteResult(Exit.BLOCKED, "", "nodeagent: no window\n")
    assert main(["update", "demo"]) == Exit.BLOCKED
    assert "to demo/cluster.yaml, and run nodeagent push demo" in capfd.readouterr().err


# -- backup


def test_without_servers_a_worker_lists_its_backups(machines: Machines, capfd: Out) -> None:
    machines.off = {"server1", "server2", "server3"}
    machines.answers["backup --json"] = backup_list(BACKUP)
    assert main(["backup", "demo"]) == Exit.OK
    assert capfd.readouterr().out.startswith(f"on worker1:\nbackups: fresh\n  {BACKUP} ")
    assert main(["backup", "demo", "--json"]) == Exit.OK
    assert_fits(json.loads(capfd.readouterr().out), "backup.schema.json")


@pytest.mark.parametrize("options", ["", "--now", "--download kept", f"{BACKUP} --download kept"])
def test_each_command_says_that_volumes_are_in_no_backup(
    options: str, machines: Machines, capfd: Out
) -> None:
    machines.answers["backup --now"] = DONE
    machines.answers[BACKUP_PATH] = RemoteResult(0, "content", "")
    of_older_release = backup_list(BACKUP)
    volumes = [{"service": "shop_db", "kind": "volume", "source": "shop_data"}]
    of_this_release = printed({**json.loads(of_older_release.output), "not_backed_up": volumes})
    for answer, end in ((of_older_release, "\n"), (of_this_release, ": shop_data of shop_db\n")):
        machines.answers["backup --json"] = answer
        assert main(["backup", "demo", *options.split()]) == Exit.OK
        assert f"volumes are not backed up{end}" in "".join(capfd.readouterr())


@pytest.mark.parametrize(
    ("options", "output", "said"),
    [
        ("--now", "on server1: done\n", "shop_data  worker1"),
        ("--download kept", f"kept/{BACKUP}\n", "does not contain the data of volumes"),
    ],
)
def test_a_new_or_downloaded_backup_says_on_stderr_what_became_of_the_volumes(
    options: str, output: str, said: str, machines: Machines, capfd: Out
) -> None:
    volume = ListedVolume("shop_data", "worker1", "w-1", False, (), 1.7e9, 7, "consistent", 0, [])
    volumes = {"volumes": [json_records.to_json(volume)], "not_backed_up": []}
    machines.answers["backup --json"] = printed(json.loads(backup_list(BACKUP).output) | volumes)
    machines.answers["backup --now"] = DONE
    machines.answers[BACKUP_PATH] = RemoteResult(0, "content", "")
    assert main(["backup", "demo", *options.split()]) == Exit.OK
    captured = capfd.readouterr()
    assert (captured.out, said in captured.err) == (output, True)


def test_a_download_is_intact_or_not_there(machines: Machines) -> None:
    older = backup_names.file_name("demo", 1.6e9, "0" * 64)
    machines.answers["backup --json"] = backup_list("../z.backup", BACKUP, older)
    machines.answers[BACKUP_PATH] = RemoteResult(0, "cont", "")
    machines.own_answers["server2", BACKUP_PATH] = RemoteResult(1, "", "")
    assert main(["backup", "demo", "--download", "kept"]) == Exit.WAITING
    assert list(Path("kept").iterdir()) == []
    machines.own_answers["worker1", BACKUP_PATH] = RemoteResult(0, "content", "")
    assert main(["backup", "demo", "--download", "kept"]) == Exit.OK
    [file] = Path("kept").iterdir()
    assert (file.name, file.read_text(), file.stat().st_mode & 0o777) == (BACKUP, "content", 0o600)
    assert "kept/*.backup" in Path(".dockerignore").read_text().splitlines()


def test_a_relayed_error_begins_with_its_node(machines: Machines, capfd: Out) -> None:
    machines.answers["wait-for-encryption"] = RemoteResult(3, "", "nodeagent: no handshake\n")
    assert encryption.wait_until_switched(open_cluster(Path("demo"))) == Exit.BLOCKED
    assert capfd.readouterr().out == "on server1: no handshake\n"


@pytest.mark.parametrize(
    ("has_new_credentials", "phase", "words"),
    [
        (True, "on", "credentials are stored"),
        (False, "connecting", "still"),
        (False, "on", "nothing"),
    ],
)
def test_a_push_that_changes_no_spec_says_what_it_does(
    machines: Machines,
    monkeypatch: pytest.MonkeyPatch,
    capfd: Out,
    has_new_credentials: bool,
    phase: str,
    words: str,
) -> None:
    settings = Cluster(cluster="demo", servers=1, address="eth1", join=("10.10.0.11",))
    rollout = Rollout(settings, settings, (), {}, has_new_credentials=has_new_credentials)
    monkeypatch.setattr(Pusher, "push", lambda *_: rollout)
    Path("demo/cluster.yaml").write_text("network: {encryption: wireguard}\n")
    machines.answers[STATUS] = printed({**json.loads(cluster_status().output), "encryption": phase})
    machines.answers["wait-for-encryption"] = RemoteResult(0, "", "")
    assert main(["push", "demo"]) == Exit.OK
    [line] = capfd.readouterr().out.splitlines()
    assert words in line


# -- logs


def test_logs_are_merged_by_time(machines: Machines, capfd: Out) -> None:
    command = f"{JOURNAL} --since=@5"
    machines.off = {"server3"}
    machines.answers[command] = RemoteResult(0, "-- No entries --\n", "")
    server_log = "6.0 a: too old\n10.5 a: first\n  more\n30.0 a: passed=3 SWMTKN-1-a\n"
    machines.own_answers["server1", command] = RemoteResult(0, server_log, "")
    worker_log = "20.0 b: \x1b[2Jsecond\r\x9b1m\n"
    machines.own_answers["worker1", command] = RemoteResult(0, worker_log, "")
    assert main(["logs", "demo", "--since", "@5", "--lines", "2"]) == Exit.WAITING
    output, errors = capfd.readouterr()
    assert output.splitlines() == [
        "server1  Jan 01 00:00:10 a: first",
        "server1    more",
        "worker1  Jan 01 00:00:20 b: second",
        "server1  Jan 01 00:00:30 a: passed=3 [redacted]",
    ]
    assert errors.startswith("nodeagent: no log from server3: ")


def test_the_journal_has_no_limit_and_no_private_key(machines: Machines, capfd: Out) -> None:
    lines = [*KEY[1:], *ORDINARY_LINES, *["more"] * 100_000]
    machines.answers[f"{JOURNAL} --since=@5"] = RemoteResult(0, "6.0 " + "\n6.0 ".join(lines), "")
    assert main(["logs", "demo", "--since", "@5", "--node", "worker1"]) == Exit.OK
    lines[: len(KEY) - 2] = ["[redacted]"] * (len(KEY) - 2)
    assert capfd.readouterr().out == "".join(f"Jan 01 00:00:06 {line}\n" for line in lines)


def test_followed_logs_begin_with_the_earlier_lines_merged(machines: Machines, capfd: Out) -> None:
    earlier = f"{JOURNAL} --lines=30 --show-cursor"
    machines.off = {"server2", "server3"}
    machines.own_answers["server1", earlier] = RemoteResult(0, "1.0 a\n3.0 c\n-- cursor: s=3\n", "")
    machines.own_answers["worker1", earlier] = RemoteResult(0, "2.0 b\n-- cursor: s=2\n", "")
    for cursor, lines in (("s=2", "4.0 d\n"), ("s=3", "")):
        later = f"{JOURNAL} --after-cursor={cursor} --no-tail --follow"
        machines.answers[later] = RemoteResult(0, lines, "")
    assert main(["logs", "demo", "--follow"]) == Exit.WAITING
    output, errors = capfd.readouterr()
    assert [line[-1] for line in output.splitlines()] == ["a", "b", "c", "d"]
    assert errors.count("no log from server3") == 1


def test_followed_lines_are_shown_before_the_command_ends(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_shown = threading.Event()

    def lines():
        yield "1.0 a: now\n"
        assert is_shown.wait(10)

    def open_pipe(_machine, call, **_):
        pipe = FakePipe(RemoteResult(0, "", ""))
        if "--show-cursor" not in call.arguments[0]:
            assert " ".join(call.arguments[0]) == f"{JOURNAL} --lines=30 --follow"
            pipe._items = lines()
        return pipe

    monkeypatch.setattr(machines, "open_pipe", open_pipe)
    monkeypatch.setattr("builtins.print", lambda *_, **__: is_shown.set())
    assert main(["logs", "demo", "--node", "worker1", "--follow"]) == Exit.OK


def test_on_a_node_journalctl_is_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Out
) -> None:
    (tmp_path / "journalctl").write_text('#!/bin/sh\necho "60.0 $1"\n')
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["logs", "--unit", "docker"]) == Exit.OK
    assert capfd.readouterr().out == "Jan 01 00:01:00 --unit=docker.service\n"


def test_the_login_to_the_first_server_begins_early(machines, monkeypatch):
    prepared = []
    monkeypatch.setattr(machines, "prepare", lambda login, *_, **__: prepared.append(login))
    cluster = open_cluster(Path("demo"), needs_all=True)
    assert prepared[0] == cluster.servers[0].ssh
    assert sorted(prepared) == sorted(each.ssh for each in cluster.machines)
