"""`logs` with a name, from the Engine's answers to the printed lines."""

from __future__ import annotations

import os
import random
import signal
import sys
import threading
from functools import partial
from pathlib import Path

import psutil
import pytest

from nodeagent.cli import main
from nodeagent.commands.cluster_argument import open_cluster
from nodeagent.commands.logs import _break_line
from nodeagent.core import json_records
from nodeagent.core.errors import Exit
from nodeagent.laptop.applications import logs
from nodeagent.laptop.services import find_manager
from nodeagent.machine.docker.logs.messages import ROTATED
from nodeagent.machine.standard_streams import raise_if_output_is_closed
from nodeagent.machine.swarm.services import JOB_RESULT_LABEL
from nodeagent.shared import jobs
from tests.lab.rig.host import wait_until
from tests.unit.core.log_samples import KEY, ORDINARY_LINES, seeded_lines
from tests.unit.laptop.applications.conftest import rotate_log, write_log

PIECE = b"x" * 2**14
MISSING = f"lines of web.1 on worker1 may be missing: {ROTATED}"
RUNNING = {"Running": True}
each_driver = pytest.mark.parametrize("driver", ["json-file", "local"])


def texts(output):
    return [line.partition(" 00:00:")[2][3:] for line in output.split("\n") if line]


def numbered(first, last):
    return [(number / 10**4, 1, b"%d\n" % number) for number in range(first, last + 1)]


class Follower:
    """`logs --follow` for worker1, which reads only when the test asks."""

    def __init__(self, name, max_lines=None):
        request = logs.LogRequest(
            name=name, node="worker1", since=0, max_lines=max_lines, follows=True
        )
        self._outputs = logs.read_logs(open_cluster(Path("demo")), request)

    def read(self, count):
        """Return the next texts and problems."""
        items: list[str] = []
        pauses = 0
        while len(items) < count and pauses < 20:
            output = next(self._outputs)
            pauses += not output
            items += texts("\n".join(output)) if isinstance(output, list) else [output.text]
        return items


@each_driver
def test_the_lines_of_all_tasks_are_merged_by_time(swarm, engines, machines, capfd, driver):
    web = swarm.service("shop_web", "worker1")
    crashed = swarm.task(web, "server2", "failed")
    swarm.service("shop_db", "server2")
    swarm.service("blog_db", "server2")
    web_task, _, db_task, other = swarm.tasks
    engines["worker1"].add(
        web_task, (1, 1, b"too old\n"), (3, 1, b"c\n"), (6, 2, b"f\n"), driver=driver
    )
    engines["server2"].add(crashed, (2, 2, b"panic\n"))
    engines["server2"].add(db_task, (4, 1, b"d\n"), driver=driver)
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


@pytest.mark.parametrize(
    ("driver", "has_terminal"), [("json-file", False), ("local", False), ("local", True)]
)
def test_only_control_characters_and_certain_secrets_are_removed(
    swarm, engines, capfd, driver, has_terminal
):
    swarm.service("web", "worker1")
    lines = [*ORDINARY_LINES, *seeded_lines(1, 300)]
    messages = [
        "\x1b]0;title\x07\x1b[2J\x1b[31mred\r\x9bH\u202e\u2028end\r\n".encode(),
        b"\xff\x00\x1bc\tpostgres://shop:hunter2@db/shop\n",
        *(f"{line}\n".encode() for line in [*KEY, *lines]),
        *[PIECE] * 9,
        b"y\n",
        b"unfinished",
    ]
    log = [(1, 1, message) for message in messages]
    engines["worker1"].add(swarm.tasks[0], *log, driver=driver, Config={"Tty": has_terminal})
    assert main(["logs", "demo", "web", "--since", "@1"]) == Exit.OK
    assert texts(capfd.readouterr().out) == [
        "redend",
        "\ufffdc\tpostgres://shop:[redacted]@db/shop",
        *[KEY[0], *["[redacted]"] * (len(KEY) - 2), KEY[-1]],
        *lines,
        "x" * 9 * 2**14 + "y",
        "unfinished",
    ]


def test_a_character_may_span_two_pieces_of_a_line(swarm, engines, capfd):
    swarm.service("web", "worker1")
    line = f"x{'ж' * 10_000}\n".encode()
    pieces = [(1, 1, line[: 2**14]), (1, 2, b"between\n"), (1, 1, line[2**14 :])]
    engines["worker1"].add(swarm.tasks[0], *pieces)
    assert main(["logs", "demo", "web"]) == Exit.OK
    assert texts(capfd.readouterr().out) == ["between", f"x{'ж' * 10_000}"]


def test_the_nodes_own_keys_are_removed_wherever_they_stand(swarm, engines, capfd):
    swarm.service("web", "worker1")
    own, other = "0b0e6f3a-1111-4222-8333-444455556666", "0b0e6f3a-1111-4222-8333-777777777777"
    Path("worker1/node-token.json").write_text(f'{{"recovery": "{own}"}}')
    engines["worker1"].add(swarm.tasks[0], (1, 1, f"{own} {other}\n".encode()))
    assert main(["logs", "demo", "web"]) == Exit.OK
    assert texts(capfd.readouterr().out) == [f"[redacted] {other}"]


@pytest.mark.parametrize(
    ("options", "first"),
    [
        ("--lines 3", 2998),
        ("--lines 1000", 2001),
        ("--lines 1001", 2000),
        ("--lines 2500", 501),
        ("--lines 200000", 1),
        ("--since @0", 1),
        ("--since @1500", 1500),
        ("--since @1500 --lines 2000", 1500),
        ("--since @1500 --lines 7", 2994),
    ],
)
def test_rotated_files_are_read_as_far_back_as_needed(swarm, engines, capfd, options, first):
    swarm.service("web", "worker1")
    web = engines["worker1"].add(swarm.tasks[0], driver="json-file")
    for start in (1, 1001, 2001):
        rotate_log(web) if start > 1 else None
        write_log(web, *((n, 1, b"%d\n" % n) for n in range(start, start + 1000)))
    assert main(["logs", "demo", "web", *options.split()]) == Exit.OK
    numbers = [int(line.split()[-1]) for line in capfd.readouterr().out.splitlines()]
    assert numbers == list(range(first, 3001))


def test_the_last_lines_are_whole_and_show_no_rest_of_a_key(swarm, engines, capfd):
    swarm.service("web", "worker1")
    messages = [*(f"{line}\n".encode() for line in KEY), PIECE, PIECE, b"y\n"]
    web = engines["worker1"].add(swarm.tasks[0], driver="json-file")
    write_log(web, *((1, 1, message) for message in messages[:-6]))
    rotate_log(web)
    write_log(web, *((2, 1, message) for message in messages[-6:]))
    assert main(["logs", "demo", "web", "--lines", "6"]) == Exit.OK
    assert texts(capfd.readouterr().out) == [*["[redacted]"] * 4, KEY[-1], "x" * 2**15 + "y"]


def test_many_batches_are_merged_and_since_has_no_limit(swarm, engines, capfd):
    swarm.service("web", "worker1", "worker1", "server2")
    log = numbered(1, 110_000)
    shares = [log[:102_000] + log[102_000::3], log[102_001::3], log[102_002::3]]
    for task, share in zip(swarm.tasks, shares, strict=True):
        engines[task["NodeID"]].add(task, *share, driver="json-file")
    assert main(["logs", "demo", "web", "--since", "@0"]) == Exit.OK
    assert list(map(int, texts(capfd.readouterr().out))) == list(range(1, 110_001))


def test_a_clock_that_is_set_back_neither_hides_nor_reorders_lines(swarm, engines, capfd):
    swarm.service("web", "worker1")
    log = [(at, 1, b"%d\n" % at) for at in (1, 8, 2, 9)]
    engines["worker1"].add(swarm.tasks[0], *log, driver="json-file")
    assert main(["logs", "demo", "web", "--since", "@5"]) == Exit.OK
    assert texts(capfd.readouterr().out) == ["8", "2", "9"]


def test_a_damaged_file_is_reported_and_its_other_lines_are_shown(swarm, engines, capfd):
    swarm.service("web", "worker1")
    web = engines["worker1"].add(swarm.tasks[0], (1, 1, b"a\n"), driver="json-file")
    with open(web["LogPath"], "ab") as file:
        file.write(b'{"log":1,"time":"2"}\n{"log":"cut of\0\0\0')
    write_log(web, (3, 1, b"b\n"))
    assert main(["logs", "demo", "web"]) == Exit.WAITING
    out, err = capfd.readouterr()
    assert texts(out) == ["a", "b"]
    assert err == "nodeagent: lines of web.1 on worker1 may be missing: its log file is damaged\n"


@pytest.mark.parametrize(
    ("options", "shown", "is_complete"),
    [("--lines 3", 3, True), ("--lines 500", 100, False), ("--since @0", 100, False)],
)
def test_a_retired_job_keeps_its_last_lines_as_they_were_written(
    swarm, engines, capfd, options, shown, is_complete
):
    job = swarm.service("job", "worker1")
    task = swarm.tasks[0]
    lines = [*KEY[3:], *ORDINARY_LINES]
    lines += ["more"] * (jobs.LOG_LINES - len(lines))
    log = "".join(f"1970-01-01T00:00:01.500000000Z {line}\n" for line in lines)
    engines["worker1"].add(task, (1, 1, b"its container still exists\n"))
    _, listing = find_manager(open_cluster(Path("demo")))
    result = jobs._result(listing, listing.services[0], lambda _: log)
    job["Spec"]["Labels"] = {JOB_RESULT_LABEL: json_records.dump(result)}
    job["Spec"]["Mode"] = {"Replicated": {"Replicas": 0}}
    exit_code = main(["logs", "demo", "job", *options.split()])
    out, err = capfd.readouterr()
    lines[: len(KEY) - 4] = ["[redacted]"] * (len(KEY) - 4)
    assert texts(out) == lines[-shown:]
    assert exit_code == (Exit.OK if is_complete else Exit.WAITING)
    assert ("a job keeps only its last 100 lines" in err) != is_complete


def test_on_a_terminal_only_a_tasks_name_is_at_the_margin():
    whole = f"web.1  worker1  {'x' * 200} db.1  worker1  {'forged  ' * 20}"
    first, *rest = _break_line(whole).split("\n")
    assert first + "".join(line[4:] for line in rest) == whole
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

    def hang(*_):
        released.wait()
        return iter(())

    monkeypatch.setattr(machines, "print_logs", hang, raising=False)
    monkeypatch.setattr(logs, "SILENCE_S", 0.02)
    monkeypatch.setattr(logs.messages, "HEARTBEAT_S", 0.01)
    assert main(["logs", "demo", "web", "--since", "1h"]) == Exit.WAITING
    released.set()
    assert capfd.readouterr().err == "nodeagent: no log from worker1: it does not answer\n"


@each_driver
def test_following_finds_a_new_service_and_survives_a_lost_session(
    swarm, engines, machines, processes, driver
):
    """The second session has lines with the last line's time, and an earlier one on stderr."""
    swarm.service("shop_web", "worker1")
    engine = engines["worker1"]
    log = [(4.5, 2, b"too old\n"), (5, 1, b"a\n"), (5.5, 1, b"b\n")]
    web = engine.add(swarm.tasks[0], *log, driver=driver)
    new_task = {**swarm.task({"ID": "shop_new", "Spec": {"TaskTemplate": {}}}, "worker1")}
    engine.starting.append(engine.add(new_task, *[(6, 1, b"new\n")] * 3, driver=driver))
    follower = Follower("shop", max_lines=2)
    assert follower.read(5) == ["a", "b", "new", "new", "new"]
    write_log(web, (5.5, 1, b"b\n"), (5.4, 2, b"late\n"), (7, 1, b"c\n"))
    processes[0].kill()
    assert follower.read(4) == ["no log from worker1: its session has ended", "b", "late", "c"]

    def end():
        raise EOFError

    machines.clock.on_wait = end
    processes[1].kill()
    assert follower.read(1) == ["no log from worker1: its session has ended"]
    with pytest.raises(EOFError):
        follower.read(1)


@pytest.fixture
def followed(swarm, engines, machines):
    """A running container, and a follower that has read its first line."""
    swarm.service("web", "worker1")
    web = engines["worker1"].add(swarm.tasks[0], *numbered(1, 1), driver="json-file", State=RUNNING)
    follower = Follower("web")
    assert follower.read(1) == ["1"]
    yield web, follower
    machines.clock.on_wait = threading.Event().wait  # so it starts no further session


def has_open(process, path):
    return path in (each.path for each in psutil.Process(process.pid).open_files())


def test_following_loses_nothing_while_the_user_does_not_read(followed, processes):
    """The burst is larger than all pipes and queues, and than the two files that Docker keeps."""
    (web, follower), generator = followed, random.Random(1)
    lines = [generator.randbytes(500).hex() for _ in range(3000)]
    for start in range(0, len(lines), 500):
        write_log(
            web, *((1 + n / 10**4, 1, f"{lines[n]}\n".encode()) for n in range(start, start + 500))
        )
        rotate_log(web, max_files=2)
        wait_until(partial(has_open, processes[0], web["LogPath"]), 20, "the file", pause_s=0.01)
    assert follower.read(len(lines)) == lines


@pytest.mark.parametrize(("max_files", "is_complete"), [(5, True), (2, False)])
def test_missed_rotations_are_made_up_for_or_reported(followed, processes, max_files, is_complete):
    web, follower = followed
    processes[0].send_signal(signal.SIGSTOP)
    for number in (2, 3, 4, 5):
        write_log(web, *numbered(number, number))
        rotate_log(web, max_files)
    processes[0].send_signal(signal.SIGCONT)
    expected = ["2", "3", "4", "5"] if is_complete else [MISSING, "2", "5"]
    assert follower.read(len(expected)) == expected


def test_lines_that_were_rotated_away_between_sessions_are_reported(followed, processes):
    web, follower = followed
    processes[0].send_signal(signal.SIGSTOP)
    for number in (2, 3):
        write_log(web, *numbered(number, number))
        rotate_log(web, max_files=2)
    processes[0].kill()
    assert follower.read(3) == ["no log from worker1: its session has ended", MISSING, "3"]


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
