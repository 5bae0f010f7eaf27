"""Hung, not dead: daemons that take calls and answer none, DNS, a full disk, a clock far off."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import yaml

from nodeagent.agent.steps.consul import HANG_GRACE_S
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid, restarts
from tests.lab.rig.host import Process, Waiting, run, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.hangs import NOTICED_S, answers, wait_says

NAME = "servers-h.example"
ADDRESSES = {"server-h1": "10.10.6.11", "worker-h1": "10.10.6.21"}


def pids(machines: list[Machine]) -> list[tuple[int, str]]:
    return [(cluster.consul_pid(each), engine_pid(each)) for each in machines]


@dataclass
class Pair:
    """A cluster of one server, on a small disk, and a worker who knows it by name alone."""

    server: Machine
    worker: Machine
    without_dns: str  # what the worker said while its DNS server gave no answer
    planned_s: float

    @property
    def both(self) -> list[Machine]:
        return [self.server, self.worker]


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[Pair]:
    lab.dns(a={NAME: [ADDRESSES["server-h1"]]})
    dns = Process.load(lab.state_dir / "dns.json")
    assert dns is not None
    small = lab.machines_dir / "server-h1"
    small.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", small)
    files = {
        "server-h1": cluster.cluster_file(lab, servers=1, join=[]),
        "worker-h1": cluster.cluster_file(lab, servers=1, join=[NAME]),
    }
    machines: list[Machine] = []
    try:
        for name, file in files.items():
            machines += cluster.make(lab, file, {name: ADDRESSES[name]})
        dns.signal(signal.SIGSTOP)
        for machine in machines:
            machine.boot()
        server, worker = machines
        words = f"could not resolve SRV of {NAME}: no answer within 3 s"
        said = wait_says(worker, words, cluster.READY_TIMEOUT_S)
        planned_s = answers(worker, words)
        dns.signal(signal.SIGCONT)
        cluster.wait_ready(machines)
        yield Pair(server, worker, said, planned_s)
    finally:
        dns.signal(signal.SIGCONT)
        for machine in machines:
            machine.destroy()
        if small.is_mount():
            run("umount", small)
        lab.dns()


def test_a_dns_server_that_never_answers_is_waited_for(
    pair: Pair, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pair.without_dns.startswith("failing at quorum: ")
    log = pair.worker.sh("journalctl -b -u nodeagent -o cat")
    assert log.count(pair.without_dns) == 1, "the same failure is said once"
    assert restarts(pair.both) == {machine.name: "0 0 0" for machine in pair.both}
    with capsys.disabled():
        print(f"\n{pair.without_dns}; a plan took {pair.planned_s:.1f} s")


def test_a_full_disk_is_named_and_what_was_to_be_written_is_written_later(
    pair: Pair, capsys: pytest.CaptureFixture[str]
) -> None:
    """All of the machine's disk is full, and a new spec asks for another file in /etc."""
    server = pair.server
    cluster.wait_ready(pair.both)
    before = restarts(pair.both)
    options = server.read(str(paths.DAEMON_JSON))
    server.run("systemctl", "stop", "nodeagent")
    spec = yaml.safe_load(server.read(str(paths.SPEC)))
    spec["engine"] = {"log": {"max_size": "20m"}}
    server.write(str(paths.SPEC), json.dumps(spec), 0o600)
    server.sh("cat /dev/zero >/filler 2>/dev/null || true", timeout_s=120)
    try:
        server.run("systemctl", "start", "nodeagent", timeout_s=60)
        words = "the disk is full: /var/lib/nodeagent has 0 MiB left"
        said = wait_says(server, words)
        assert said.startswith("blocked at consul: ")
        engine = cluster.status(server)["steps"]["engine"]
        assert engine["state"] == "failing", engine
        assert "No space left on device" in engine["sentence"]
        took_s = answers(server, words)
        assert server.read(str(paths.DAEMON_JSON)) == options, "the old file, whole"
    finally:
        server.run("rm", "-f", "/filler")
    began = time.monotonic()
    cluster.wait_ready(pair.both)
    assert '"20m"' in server.read(str(paths.DAEMON_JSON))
    assert restarts(pair.both) == before
    with capsys.disabled():
        print(f"\n{said}; a plan took {took_s:.1f} s", end="; ")
        print(f"ready {time.monotonic() - began:.1f} s after there was free space")


def test_a_disk_that_fills_up_under_a_ready_node_is_noticed(pair: Pair) -> None:
    cluster.wait_ready(pair.both)
    pair.server.sh("cat /dev/zero >/filler 2>/dev/null || true", timeout_s=120)
    try:
        wait_says(pair.server, "blocked at consul: the disk is full")
    finally:
        pair.server.run("rm", "-f", "/filler")
    cluster.wait_ready(pair.both)


@pytest.fixture
def set_hours(pair: Pair) -> Iterator[Callable[[float], None]]:
    """Sets the clocks that the two agents see, while they run."""
    drop_in = "/etc/systemd/system/nodeagent.service.d/later.conf"
    for machine in pair.both:
        cluster.install_driver(machine, "/srv/agent_with_wrong_clock")
        machine.write("/run/hours", "0")
        machine.write(drop_in, "[Service]\nExecStart=\nExecStart=/srv/agent_with_wrong_clock\n")
        machine.sh("systemctl daemon-reload; systemctl restart nodeagent", timeout_s=60)
    cluster.wait_ready(pair.both)

    def put(hours: float) -> None:
        for machine in pair.both:
            machine.write("/run/hours", str(hours))
        # A change below the cluster's keys wakes every agent.
        key = "kv/nodeagent/demo/test/hours"
        cluster.ask_consul(pair.server, key, "-X", "PUT", "-d", str(hours))

    yield put
    for machine in pair.both:
        machine.sh(f"rm {drop_in}; systemctl daemon-reload; systemctl restart nodeagent")
    cluster.wait_ready(pair.both)


def test_a_clock_hours_off_is_named_where_it_matters(
    pair: Pair, set_hours: Callable[[float], None]
) -> None:
    """The cluster's CA is younger than three hours: at an earlier time it is none yet."""
    before = restarts(pair.both), pids(pair.both)
    set_hours(3)

    def is_later() -> bool | Waiting:
        ahead = [cluster.status(machine)["updated"] - time.time() for machine in pair.both]
        return min(ahead) > 2.9 * 3600 or Waiting(ahead)

    for machine in pair.both:  # nothing else is new that would be written down
        machine.sh("rm -f /run/nodeagent/status.json; systemctl restart nodeagent", timeout_s=60)
    cluster.wait_ready(pair.both)
    wait_until(is_later, NOTICED_S, "agents that take it for three hours later")
    set_hours(-3)
    for machine in pair.both:
        said = wait_says(machine, "is not valid yet, for another ")
        assert said.startswith("blocked at secrets: "), said
        assert said.endswith("by this machine's clock; date; timedatectl set-ntp true"), said
    set_hours(0)
    cluster.wait_ready(pair.both)
    assert (restarts(pair.both), pids(pair.both)) == before


def test_a_daemon_of_ours_that_hangs_for_good_is_started_anew(
    pair: Pair, capsys: pytest.CaptureFixture[str]
) -> None:
    """Consul of the server, and the worker's System Engine, whose containers run on."""
    cluster.wait_ready(pair.both)
    # As an older release has it: Consul is in the System Engine until the next boot.
    pair.worker.run("systemctl", "start", paths.SYSTEM_ENGINE_UNIT, timeout_s=60)

    def container() -> str | Waiting:
        return pair.worker.sh("pgrep -x consul || :") or Waiting("no Consul")

    inside = wait_until(container, 60, "Consul to be a container")
    cluster.wait_ready([pair.worker])
    show = f"systemctl show -P MainPID {paths.SYSTEM_ENGINE_UNIT}"
    hung = {
        pair.server: str(cluster.consul_pid(pair.server)),
        pair.worker: pair.worker.sh(show),
    }
    words = ("Consul to answer: it hangs", "the System Engine to answer: it hangs")

    def another(machine: Machine) -> float:
        """Wait until something else runs in place of what hangs; return how long it took."""

        def pid() -> bool | Waiting:
            is_consul = machine is pair.server
            now = str(cluster.consul_pid(machine)) if is_consul else machine.sh(show)
            return now not in ("0", hung[machine]) or Waiting(now)

        wait_until(pid, HANG_GRACE_S + NOTICED_S, f"{machine.name} to start it anew")
        return time.monotonic() - began

    for machine, pid in hung.items():
        machine.run("kill", "-STOP", pid)
    began = time.monotonic()
    with ThreadPoolExecutor(len(hung)) as pool:
        list(pool.map(wait_says, hung, words))
        consul_s, system_s = pool.map(another, hung)
    cluster.wait_ready(pair.both)
    assert pair.worker.sh("pgrep -x consul") == inside, "its containers ran on"
    assert min(consul_s, system_s) > HANG_GRACE_S
    with capsys.disabled():
        print(f"\nstarted anew: Consul after {consul_s:.0f} s, the System Engine {system_s:.0f} s")
