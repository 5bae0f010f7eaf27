"""Times releases and their outages beside those of Compose, which runs on a node of the cluster."""

from __future__ import annotations

import contextlib
import itertools
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.lab.bench.measurements import RELEASES, Table
from tests.lab.rig.host import LabError, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import served_releases
from tests.lab.scenarios.published_ports import fetches
from tests.lab.scenarios.served_releases import CHECK, Answer, server
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import laptop_docker

COLUMNS = COMPOSE, OURS = ("Compose", "nodeagent")
PER_S = 4  # of each service
#: Whether it has a health check, a volume and a handler for SIGTERM; by the service's name.
KINDS = {f"s{n}": kind for n, kind in enumerate(itertools.product((True, False), repeat=3))}


def measure(lab: Lab, rounds: int) -> Iterator[Table]:
    with tempfile.TemporaryDirectory() as top:
        home = Path(top, "home")
        with served_releases.new_cluster(lab, home, {"server1": 11}) as owner:
            laptop_docker.install_client(home)
            times = Table(f"{RELEASES}, time", "In seconds, with nothing subtracted.")
            outages = Table(f"{RELEASES}, outage", "In seconds.")
            for column in COLUMNS * rounds:
                _time_commands(owner, column, times)
                yield times
            for column in COLUMNS:
                _measure_outages(owner, column, outages)
                yield outages


def _up(owner: Owner, column: str, file: str) -> float:
    command = f"nodeagent deploy demo {file}"
    if column == COMPOSE:
        command = f"{_compose(owner, file)} up --wait"
    began = time.monotonic()
    with contextlib.redirect_stdout(None):
        said = owner.laptop.type(command)
    if not said.endswith("exit 0"):
        raise LabError(f"{column} has failed:\n{said[-2000:]}")
    return time.monotonic() - began


def _down(owner: Owner, column: str, name: str) -> None:
    if column == COMPOSE:
        owner.laptop.must(f"{_compose(owner, f'{name}.yaml')} down --volumes --timeout 0")
    else:
        owner.laptop.must(f"nodeagent undeploy demo {name} --volumes --yes")


def _compose(owner: Owner, file: str) -> str:
    """Through the Engine's socket, which is quicker than SSH."""
    socket = f"unix:///proc/{owner['server1'].leader}/root/run/docker.sock"
    return f"DOCKER_CONFIG=$PWD/docker docker -H {socket} compose -f {file}"


def _time_commands(owner: Owner, column: str, table: Table) -> None:
    for row in ("a first deployment", "an update"):
        services = {"web": server(row.replace(" ", "-"), healthcheck=CHECK)}
        file = served_releases.write_stack(owner.laptop.home, column.lower(), services)
        table.add(row, column, _up(owner, column, file))
        table.add_ratios(row, [(OURS, COMPOSE)])
    _down(owner, column, column.lower())


def _measure_outages(owner: Owner, column: str, table: Table) -> None:
    routes = [f"handle_path /{name} {{\nreverse_proxy {name}:8080\n}}\n" for name in KINDS]
    caddyfile = f":80 {{\n{''.join(routes)}}}\n"
    urls = {name: f"http://{owner['server1'].address}/{name}" for name in KINDS}

    owner["server1"].write(str(owner.laptop.home / "compose.caddy"), caddyfile)  # it is mounted

    def release(with_handler: str, without: str) -> None:
        services = {}
        for name, (has_check, has_volume, handles_sigterm) in KINDS.items():
            keys = {"healthcheck": CHECK} if has_check else {}
            volumes = [f"{name}:/data"] * has_volume
            answer = with_handler if handles_sigterm else without
            services[name] = server(
                answer, handles_sigterm=handles_sigterm, volumes=volumes, **keys
            )
        home = owner.laptop.home
        _up(owner, column, served_releases.write_stack(home, column.lower(), services, caddyfile))
        wait_until(lambda: all(fetches(owner.lab, it, "-f") for it in urls.values()), 60, "answers")

    release("old", "old")
    file = owner.laptop.home / "answers"
    with served_releases.requesting(owner.lab, file, list(urls.values()), PER_S) as answers:
        # Compose starts no container until all have stopped, which takes 10 s without a handler.
        release("new", "old")
        release("new", "new")
    for name, kind in KINDS.items():
        words = ("health check", "volume", "handler")
        row = ", ".join(f"{'no ' * (not has)}{word}" for has, word in zip(kind, words, strict=True))
        own = [each for each in answers if each.url == urls[name]]
        table.add(f"outage: {row}", column, _outage_s(own))
    _down(owner, column, column.lower())


def _outage_s(answers: Sequence[Answer]) -> float:
    """The longest time between two requests that were answered, less their interval."""
    served = [each.at for each in answers if each.text in ("old", "new")]
    return max(max(later - at for at, later in itertools.pairwise(served)) - 1 / PER_S, 0.0)
