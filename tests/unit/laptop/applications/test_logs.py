"""`logs` with a name, from the Engine's answers to the printed lines."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.commands.cluster_argument import open_cluster
from nodeagent.commands.logs import _break_line
from nodeagent.core.errors import Exit
from nodeagent.laptop.applications import logs, on_node
from nodeagent.machine.standard_streams import raise_if_output_is_closed

PIECE = b"x" * 2**14


def texts(output):
    return [line.partition(" 00:00:")[2][3:] for line in output.splitlines()]


def test_the_lines_of_all_tasks_are_merged_by_time(swarm, engines, machines, capfd):
    web = swarm.service("shop_web", "worker1")
    crashed = swarm.task(web, "server2", "failed")
    swarm.service("shop_db", "server2")
    swarm.service("blog_db", "server2")
    web_task, _, db_task, other = swarm.tasks
    engines["worker1"].add(web_task, (1, 1, b"too old\n"), (3, 1, b"c\n"), (6, 2, b"f\n"))
    engines["server2"].add(crashed, (2, 2, b"panic\n"))
    engines["server2"].add(db_task, (4, 1, b"d\n"))
    engines["server2"].add(other, (5, 1, b"of another stack\n"))
    machines.off.add("server1")
    assert main(["logs", "demo", "shop", "--lines", "2"]) == Exit.OK
    assert capfd.readouterr() == (
        "shop_web.1  server2  Jan 01 00:00:02 panic\n"
        "shop_web.1  worker1  Jan 01 00:00:03 c\n"
        "shop_db.1   server2  Jan 01 00:00:04 d\n"
        "shop_web.1  worker1  Jan 01 00:00:06 f\n",
        "",
    )
    assert main(["logs", "demo", "shop", "--since", "@3", "--node", "server2"]) == Exit.OK
    assert texts(capfd.readouterr().out) == ["d"]


@pytest.mark.parametrize("has_terminal", [False, True])
def test_no_log_can_change_the_terminal(swarm, engines, capfd, has_terminal):
    swarm.service("web", "worker1")
    messages = [
        "\x1b]0;title\x07\x1b[2J\x1b[31mred\r\x9bH\u202e\u2028end\r\n".encode(),
        b"\xff\x00\x1bc\tPASSWORD=hunter2\n",
        *[PIECE] * 5,
        b"y\n",
        b"unfinished",
    ]
    log = [(1, 1, message) for message in messages]
    engines["worker1"].add(swarm.tasks[0], *log, Config={"Tty": has_terminal})
    assert main(["logs", "demo", "web"]) == Exit.OK
    assert texts(capfd.readouterr().out) == [
        "]0;titleredend",
        "\ufffdc      PASSWORD=[redacted]",
        "x" * 2**16,
        "x" * 2**14 + "y",
        "unfinished",
    ]


def test_quoted_commands_do_not_make_a_line_grow(swarm, engines, capfd):
    """The filter for runc's errors would make megabytes of a long line like this."""
    swarm.service("web", "worker1")
    line = 'exec: "' * 50
    engines["worker1"].add(swarm.tasks[0], (1, 1, f"{line}\n".encode()))
    assert main(["logs", "demo", "web"]) == Exit.OK
    assert texts(capfd.readouterr().out) == [line]


def test_on_a_terminal_only_a_tasks_name_is_at_the_margin():
    first, *rest = _break_line(f"web.1  worker1  {'x' * 200} db.1  worker1  forged").split("\n")
    assert first.startswith("web.1")
    assert all(line.startswith("    ") and len(line) <= 80 for line in rest)


def test_what_cannot_be_read_is_named_and_the_rest_is_shown(swarm, engines, machines, capfd):
    swarm.nodes["stranger"] = {**swarm.nodes["worker1"], "ID": "stranger"}
    swarm.nodes["stranger"] |= {"Description": {"Hostname": "new"}, "Status": {"State": "ready"}}
    machines.swarm["nodes"].append(swarm.nodes["stranger"])
    swarm.service("web", "server1", "server1", "server2", "server3", "worker1", "stranger")
    engines["server1"].add(swarm.tasks[0], (1, 1, b"a\n"))
    engines["server1"].add(swarm.tasks[1])["log"] = None
    machines.off.add("server2")
    swarm.nodes["server3"]["Status"]["State"] = "down"
    Path("worker1/engine.sock").unlink()
    assert main(["logs", "demo", "web"]) == Exit.WAITING
    out, err = capfd.readouterr()
    assert texts(out) == ["a"]
    assert sorted(err.replace("nodeagent: no log ", "").splitlines()) == [
        "from new: it is not in demo/machines.txt",
        "from server2: ssh: connect to host 192.0.2.12 port 22: Connection timed out",
        "from server3: it is down",
        "from worker1: its Docker Engine is not running",
        "of web.2 on server1: the Engine answers 501: the driver does not support reading",
    ]


def test_a_node_that_hangs_is_given_up(swarm, machines, monkeypatch, capfd):
    swarm.service("web", "worker1")
    released = threading.Event()
    monkeypatch.setattr(machines, "attach", lambda *_, **__: released.wait())
    monkeypatch.setattr(logs, "SILENCE_S", 0.02)
    monkeypatch.setattr(on_node, "HEARTBEAT_S", 0.01)
    assert main(["logs", "demo", "web"]) == Exit.WAITING
    released.set()
    assert capfd.readouterr().err == "nodeagent: no log from worker1: it does not answer\n"


def test_following_finds_a_new_service_and_survives_a_lost_session(
    swarm, engines, machines, processes
):
    """The second session has lines with the last line's time, and an earlier one on stderr."""
    swarm.service("shop_web", "worker1")
    engine = engines["worker1"]
    web = engine.add(swarm.tasks[0], (4.5, 2, b"too old\n"), (5, 1, b"a\n"), (5.5, 1, b"b\n"))
    new_task = {**swarm.task({"ID": "shop_new", "Spec": {"TaskTemplate": {}}}, "worker1")}
    engine.starting.append(engine.add(new_task, *[(6, 1, b"new\n")] * 3))
    request = logs.LogRequest(name="shop", node="worker1", since=0, max_lines=2, follows=True)
    items = filter(None, logs.read_logs(open_cluster(Path("demo")), request))

    def read(count):
        return texts("\n".join(str(next(items)) for _ in range(count)))

    assert read(5) == ["a", "b", "new", "new", "new"]
    web["log"] += [(5.5, 1, b"b\n"), (5.4, 2, b"late\n"), (7, 1, b"c\n")]
    processes[0].kill()
    assert next(items) == logs.LogProblem("no log from worker1: its session has ended")
    assert read(3) == ["b", "late", "c"]

    def end():
        raise EOFError

    machines.clock.on_wait = end
    processes[1].kill()
    assert isinstance(next(items), logs.LogProblem)
    with pytest.raises(EOFError):
        next(items)


def test_a_closed_pipe_is_noticed_without_a_write(monkeypatch):
    read_end, write_end = os.pipe()
    with os.fdopen(write_end, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)
        raise_if_output_is_closed()
        os.close(read_end)
        with pytest.raises(BrokenPipeError):
            raise_if_output_is_closed()


@pytest.mark.usefixtures("machines")
def test_a_unit_does_not_go_with_a_name(capfd):
    assert main(["logs", "demo", "web", "--unit", "docker"]) == Exit.USAGE
    assert "--unit is for the logs of the nodes" in capfd.readouterr().err
