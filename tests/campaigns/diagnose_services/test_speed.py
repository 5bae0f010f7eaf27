"""A benchmark: `diagnose` on a healthy server, beside the build from before it explained services.

`diagnose` has the running agent observe the steps, whichever build that is. So each of the two
programs has a server of its own, with its own agent. They run in turns, so that the box's other
work slows both alike. For figures to quote, run this file alone, with `pytest -s`.
"""

from __future__ import annotations

import contextlib
import json
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pytest

from nodeagent.machine.probes.protocol import PROBE_LABEL
from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers.diagnosis import record_baseline
from tests.lab.rig import images, releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine

#: The last commit whose `diagnose` started no container and explained no service.
REFERENCE = "b41ed592f937d5edae55ea4a652a434ec1b91284"
ROUNDS = 12

CREATE = "docker service create --quiet --no-resolve-image --endpoint-mode dnsrr"
SERVE = f"{images.BOX_IMAGE} httpd -f -p 80 -h /etc"
SERVICES = f"""
docker network create -d overlay shop
{CREATE} --name web --network shop -p mode=host,published=8080,target=80 {SERVE}
{CREATE} --name api --network shop --replicas 2 {SERVE}
{CREATE} --name monitor --mode global {images.BOX_IMAGE} sleep 9999
"""
#: A new machine compiles its modules at idle priority. This verb compiles what is still missing.
FINISH_COMPILING = "nodeagent record-baseline"
#: Runs in the machine, so that entering it is not timed. Prints the fields of a `Run`.
STOPWATCH = """
import json, resource, subprocess, time
began = time.monotonic()
said = subprocess.run(["nodeagent", "diagnose"], capture_output=True, text=True)
wall_s = time.monotonic() - began
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(json.dumps([wall_s, used.ru_utime + used.ru_stime, (said.stdout or said.stderr).split()[0]]))
"""


class Run(NamedTuple):
    wall_s: float
    processor_s: float  # of `diagnose` and the programs that it runs, without the daemons
    outcome: str  # the first word that it has printed


@pytest.fixture(scope="module")
def servers(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Machine]]:
    """The only servers of two clusters: one of REFERENCE, and one of this tree."""
    clusters = (
        ("reference", "10.10.6.91", releases.of(REFERENCE)),
        ("present", "10.10.6.92", cluster.release()),
    )
    with contextlib.ExitStack() as stack:
        machines: list[Machine] = []
        for name, address, release in clusters:
            site = stack.enter_context(
                owners_machines.site(lab, tmp_path_factory.mktemp(name), cluster=name)
            )
            site.release = release
            site.begin({f"server-{name[:3]}": address})
            machines += site.all
        cluster.on_all(machines, SERVICES)
        cluster.on_all(machines, FINISH_COMPILING)
        for machine in machines:
            record_baseline(machine)  # without a baseline, no active probe runs
        yield machines


def time_diagnose(machine: Machine) -> Run:
    """Return once its container is gone, too: the removal would slow the other server's run."""
    run = Run(*json.loads(machine.run("python3", "-c", STOPWATCH, timeout_s=120).stdout))
    list_probes = f"docker ps --all --quiet --filter label={PROBE_LABEL}"
    wait_until(lambda: not machine.sh(list_probes), 30, "the container of diagnose to be removed")
    return run


def compare(what: str, reference_s: Sequence[float], present_s: Sequence[float]) -> None:
    """Print the median and the range of both, and the ratio of the medians."""
    for name, times_s in ((REFERENCE[:8], reference_s), ("this tree", present_s)):
        spread = f"{min(times_s):.2f} to {max(times_s):.2f}"
        print(f"{what}, {name}: {statistics.median(times_s):.2f} s ({spread})")
    ratio = statistics.median(present_s) / statistics.median(reference_s)
    print(f"{what}: {ratio:.2f} times")


def test_the_time_of_diagnose_on_a_healthy_server(servers: list[Machine]) -> None:
    for machine in servers:
        time_diagnose(machine)  # fills the caches
    reference: list[Run] = []
    present: list[Run] = []
    for _ in range(ROUNDS):
        reference.append(time_diagnose(servers[0]))
        present.append(time_diagnose(servers[1]))

    print()
    compare("wall time", [run.wall_s for run in reference], [run.wall_s for run in present])
    compare(
        "processor time",
        [run.processor_s for run in reference],
        [run.processor_s for run in present],
    )
    for runs in (reference, present):
        # On a busy box, a few runs are incomplete. The median has to be that of a healthy node.
        outcomes = Counter(run.outcome for run in runs)
        assert outcomes["OK"] > ROUNDS / 2, outcomes
