"""Times a changed line until three nodes answer with it, beside Docker's way with a registry.

The programs take turns on one cluster, with one directory and one builder. Each has its own stack.
The builder has containerd's store, as Docker Desktop and a new Engine do.
The laptop's commands run in the network of its Engine, so one link carries all that it sends.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import yaml

from nodeagent.core import paths
from tests.lab.bench import agent_load
from tests.lab.bench.measurements import EDITS, Table, link_name
from tests.lab.clusters import cluster
from tests.lab.rig import host, releases
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.checkouts import MB, Checkout
from tests.lab.standins import delayed_link, laptop_docker, registry

NODES = {"server1": 11, "server2": 12, "server3": 13}
COLUMNS = DOCKER, OURS = ("Docker", "nodeagent")
PORTS = {DOCKER: 8001, OURS: 8002}
ROUNDS = 3
SAMPLE_S = 0.1  # of memory

#: Prints when the last of the addresses has answered with the text.
WATCH = """
text=$1 port=$2; shift 2
for address; do
    until [ "$(curl -sm 1 http://$address:$port)" = "$text" ]; do sleep 0.1; done
done
echo $EPOCHREALTIME
"""
WITH_A_REGISTRY = """set -e
export IMAGE={registry}/site:$(date +%s%N)
docker build --tag $IMAGE .
docker push $IMAGE
docker -H ssh://root@{server} stack deploy --detach=false --compose-file stack.yaml pushed
"""


@dataclass(frozen=True)
class Turn:
    answer_s: float  # from the edit until all nodes answer with it
    command_s: float
    sent_mb: float  # by the laptop, with the packets' headers


@dataclass(frozen=True)
class Bench:
    checkout: Checkout
    desktop: Machine  # has the laptop's Engine

    @property
    def nodes(self) -> list[Machine]:
        return list(self.checkout.owner.machines.values())

    def fill(self, size_mb: int) -> None:
        """Give the image a new layer, which compresses to half of its size as programs do."""
        with (self.checkout.path / "filling").open("wb") as file:
            for _ in range(size_mb):
                file.write(os.urandom(MB // 2) + bytes(MB // 2))

    def turn(self, column: str) -> Turn:
        """Change the line, and release it. Raises LabError unless the command succeeds."""
        text = f"release {uuid.uuid4()}"
        command = "echo $$ >../pid; exec nodeagent deploy"
        if column == DOCKER:
            command = WITH_A_REGISTRY.format(
                registry=registry.ENDPOINT, server=self.nodes[0].address
            )
        lab, addresses = self.desktop.lab, [node.address for node in self.nodes]
        watch = ("bash", "-c", WATCH, "bash", text, str(PORTS[column]), *addresses)
        answered = self.checkout.owner.laptop.home / "answered"
        answered.unlink(missing_ok=True)
        to_file = f"exec {shlex.join(watch)} >{answered}"
        lab.start("watch", "sh", "-c", to_file, listens=lambda _pid: answered.exists())
        # A new directory has no open SSH connection, as after the minutes that an edit takes.
        with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as runtime:
            try:
                sent_before, began = self._sent_bytes(), time.time()
                self.checkout.write({"index.html": text})
                with contextlib.redirect_stdout(None):
                    said = self.checkout.type(f"export XDG_RUNTIME_DIR={runtime}\n{command}")
                ended = time.time()
                if not said.endswith("exit 0"):
                    raise LabError(f"{column} has failed:\n{said[-2000:]}")
                answer = float(host.wait_until(answered.read_text, 60, "the nodes' answers"))
            finally:
                lab.stop("watch")
        return Turn(answer - began, ended - began, (self._sent_bytes() - sent_before) / MB)

    def _sent_bytes(self) -> int:
        """proc_net(5): the ninth number of a line of `dev` is that of the transmitted bytes."""
        text = Path(f"/proc/{self.desktop.leader}/net/dev").read_text("ascii")
        lines = re.findall(rf"(?:host0|{delayed_link.LAPTOP_INTERFACE}):(.*)", text)
        return sum(int(line.split()[8]) for line in lines)

    @contextlib.contextmanager
    def delayed(self, round_trip_ms: int) -> Iterator[None]:
        """Replace the laptop's cable with a delayed link."""
        if not round_trip_ms:
            yield
            return
        interface = delayed_link.LAPTOP_INTERFACE
        with delayed_link.laptop_network(self.desktop.lab, round_trip_ms) as network:
            move = ("ip", "link", "set", interface, "netns", str(self.desktop.leader))
            host.run("nsenter", f"--net={network}", *move)
            self.desktop.sh(
                f"ip address add {delayed_link.LAPTOP_ADDRESS}/24 dev {interface}; "
                f"ip link set {interface} up"
            )
            self.desktop.cut()
            try:
                yield
            finally:
                self.desktop.heal()


def measure(lab: Lab, size_mb: int, delay_ms: Sequence[int], rounds: int | None) -> Iterator[Table]:
    """Yield each table whenever it has more values."""
    with prepared(lab) as bench:
        yield from measure_on(bench, size_mb, delay_ms, rounds or ROUNDS)


def measure_on(bench: Bench, size_mb: int, delay_ms: Sequence[int], rounds: int) -> Iterator[Table]:
    memory = Table(f"{EDITS}, memory", "In MB (RSS), for an image whose large layer is new.")
    for size in (size_mb // 10, size_mb):
        bench.fill(size)
        for process, peak_mb in _peaks_of_a_turn(bench).items():
            memory.add(f"{process}, at its peak", f"{size} MB", peak_mb)
    yield memory

    bench.turn(DOCKER)  # so that the registry has the large layer too
    for delay in delay_ms:
        table = Table(f"{EDITS}, {link_name(delay)}", f"The image has {size_mb} MB.")
        with bench.delayed(delay):
            for column in COLUMNS * rounds:
                _add(table, column, bench.turn(column))
                yield table

    time.sleep(agent_load.SETTLE_S)  # no agent tells that it is at rest
    idle_mb = [agent_load.used(node).memory_bytes / MB for node in bench.nodes]
    memory.add("the idle agent afterwards", f"{size_mb} MB", *idle_mb)
    yield memory


@contextlib.contextmanager
def prepared(lab: Lab) -> Iterator[Bench]:
    """Yield three servers, a registry, and a laptop on which nodeagent is installed as by pipx."""
    with contextlib.ExitStack() as undo:
        home = Path(undo.enter_context(tempfile.TemporaryDirectory())) / "home"
        owner = undo.enter_context(checkouts.owner(lab, home))
        laptop = owner.laptop
        (home / "bin/nodeagent").unlink()
        (home / "bin/nodeagent").symlink_to(releases.install_wheel(home / "venv", compiles=True))
        laptop.environment = {
            **laptop.environment,
            "NODEAGENT_CLUSTER": f"{home}/demo",
            "PYTHONPATH": "",  # or it would run the checkout's code
        }
        authority = undo.enter_context(registry.started(lab, home.parent, is_open=True))
        desktop = undo.enter_context(laptop_docker.running(laptop, has_containerds_store=True))
        registry.trust(desktop, authority)
        laptop.network = Path(f"/proc/{desktop.leader}/ns/net")
        trust = functools.partial(registry.trust, authority=authority)
        owner.rent(NODES, stand_ins=(), prepare=trust)
        lines = [f"{name} {machine.address}\n" for name, machine in owner.machines.items()]
        (home / "machines.txt").write_text("".join(lines))
        laptop.must(f"nodeagent bootstrap demo machines.txt --open --program {cluster.release()}")
        files = {
            "compose.yaml": _compose_file(OURS, build="."),
            "stack.yaml": _compose_file(DOCKER, image="${IMAGE}"),
            "Dockerfile": checkouts.SITE_DOCKERFILE,
        }
        yield Bench(Checkout.clone(owner, "site", files), desktop)


def _compose_file(column: str, **source: str) -> str:
    web = {
        **source,
        "stop_signal": "KILL",
        "ports": [{"published": PORTS[column], "target": 80, "mode": "host"}],
        "deploy": {"mode": "global", "endpoint_mode": "dnsrr"},
    }
    return yaml.safe_dump({"services": {"web": web}})


def _add(table: Table, column: str, turn: Turn) -> None:
    for row, value in {
        "until all nodes answer, s": turn.answer_s,
        "until the command ends, s": turn.command_s,
        "sent by the laptop, MB": turn.sent_mb,
    }.items():
        table.add(row, column, value)
        table.add_ratios(row, [(OURS, DOCKER)])


def _peaks_of_a_turn(bench: Bench) -> dict[str, float]:
    """Return the most memory that a process of each kind has had. Sampling slows the turn down."""
    pid_file = bench.checkout.owner.laptop.home / "pid"
    pid_file.write_text("")
    endpoint = Path(paths.IMAGES_SOCKET_UNIT).stem
    peaks: dict[str, float] = defaultdict(float)
    with ThreadPoolExecutor(1) as pool:
        turn = pool.submit(bench.turn, OURS)
        while not turn.done():
            on_nodes = [it.pid for node in bench.nodes for it in host.cgroup_processes(node.cgroup)]
            processes = {
                "`deploy`": pid_file.read_text().split(),
                "the endpoint": [pid for pid in on_nodes if endpoint in _proc(pid, "cgroup")],
            }
            for kind, pids in processes.items():
                peaks[kind] = max([peaks[kind], *map(_peak_mb, pids)])
            time.sleep(SAMPLE_S)  # the interval of the measurement
    turn.result()
    return peaks


def _peak_mb(pid: int | str) -> float:
    found = re.search(r"VmHWM:\s+(\d+) kB", _proc(pid, "status"))
    return int(found[1]) * 1024 / MB if found else 0.0


def _proc(pid: int | str, name: str) -> str:
    """Return a file of a process; "" if the process has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text("utf-8")
    except (FileNotFoundError, ProcessLookupError):
        return ""
