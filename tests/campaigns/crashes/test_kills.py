"""An agent or a machine is killed at any instant: the next run goes on, and doubles nothing."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from nodeagent.core import paths
from nodeagent.machine.model import service_id
from tests.lab.clusters import cluster, five_nodes
from tests.lab.clusters.cluster import DRIVE_NO_MORE
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

SEED = 6
MEAN_S = 2.5  # from one kill to the next: an agent takes a second or two to its first change
TWENTY = "\nengine: {log: {max_size: 20m}}\n"
KILLS = 60
MACHINE_ROUNDS = 5
# What gives an agent work again, each some of it: a file, a container, a service or a unit is gone.
DAMAGE = (
    f"systemctl disable --now {paths.CONSUL_UNIT}",
    f"rm -f {paths.CONSUL_BINARY_SOURCE}",
    f"rm -f {paths.IDENTITY}",
    f"rm -f {paths.CONSUL_CONFIG}",
    f"rm -f {paths.CONSUL_TOKENS}",
    f"systemctl stop {paths.DNS_UNIT}",
    f"systemctl disable --now {paths.METADATA_BLOCK_UNIT}",
    "systemctl stop docker.socket docker.service",
    f"echo '{json.dumps(five_nodes.OWNERS)}' >{paths.DAEMON_JSON}",
)
# All of it, as before the agent's first run. What is the owner's stays.
AS_INSTALLED = f"""
systemctl disable --now {paths.DNS_UNIT} {paths.METADATA_BLOCK_UNIT} 2>/dev/null
rm -f {paths.DNS_ENVIRONMENT} {paths.SWARM_MODE}
echo '{json.dumps(five_nodes.OWNERS)}' >{paths.DAEMON_JSON}
"""


@pytest.fixture(scope="module")
def crew(four: list[Machine]) -> list[Machine]:
    """Four machines with an option of their owner's."""
    give_owners_options(four)
    five_nodes.wait_whole(four)
    return four


@pytest.fixture
def driven(crew: list[Machine]) -> Iterator[list[Machine]]:
    """The same, with agents that a driver kills."""
    for machine in crew:
        drive(machine)
    yield crew
    on_all(crew, DRIVE_NO_MORE)
    five_nodes.wait_whole(crew)


def give_owners_options(machines: list[Machine]) -> None:
    for machine in machines:
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        machine.write(str(paths.DAEMON_JSON), json.dumps({**options, **five_nodes.OWNERS}))


def as_installed(machines: list[Machine]) -> None:
    forget_everything(machines)
    on_all(machines, f"set +e\n{AS_INSTALLED}\ntrue")


def changes_of(machine: Machine) -> list[str]:
    return machine.read("/run/driver/changes").splitlines()


def test_a_cluster_forms_although_its_agents_die_after_each_of_their_changes(
    driven: list[Machine],
) -> None:
    """All of them, from the machine as it was installed to the ready member."""
    as_installed(driven)
    since = f"@{time.time():.0f}"
    on_all(driven, "touch /run/driver/mortal; systemctl start --no-block nodeagent")
    five_nodes.wait_whole(driven, 600)
    five_nodes.assert_owners(driven)
    for machine in driven:
        made = set(changes_of(machine))
        killed = machine.journal("nodeagent.service", since).count("code=killed, status=9/KILL")
        assert killed >= len(made) > 15, (killed, made)
        print(f"{machine.name}: killed after each of {len(made)} changes")


def give_work(machine: Machine, chance: random.Random) -> list[str]:
    """Damage what the agent looks after, and change an option in its spec."""
    chosen = chance.sample(DAMAGE, chance.randint(1, 3))
    spec = machine.read(str(paths.SPEC))
    other = spec.replace(TWENTY, "") if TWENTY in spec else spec + TWENTY
    machine.write(str(paths.SPEC), other, 0o600)
    for service in ("nodeagent", "docker-engine"):
        cluster.ask_consul(machine, f"agent/service/deregister/{service_id(service)}", "-X", "PUT")
    machine.sh("; ".join(f"( {each} ) >/dev/null 2>&1 || true" for each in chosen), timeout_s=60)
    return chosen


def wait_s(seconds: float) -> None:
    end = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() >= end or Waiting("an instant"), seconds + 5, "an instant")


def kill_agent(machine: Machine) -> str:
    """SIGKILL; returns in which step it was at work, "-" when at rest, "" when there was none."""
    steps = cluster.status(machine).get("steps", {})
    at_work = [name for name, step in steps.items() if step["state"] in ("changing", "waiting")]
    words = ("systemctl", "kill", "--kill-who=main", "--signal=KILL", "nodeagent.service")
    if machine.run(*words, check=False).returncode:
        return ""
    return at_work[0] if at_work else "-"


def kill_at_random(machine: Machine, chance: random.Random, kills: int) -> list[str]:
    """Restart its agent and kill it so often, at random instants."""
    machine.sh("systemctl restart nodeagent", timeout_s=60)
    found: list[str] = []
    while len(found) < kills:
        wait_s(chance.expovariate(1 / MEAN_S))
        if killed := kill_agent(machine):
            found.append(killed)
    return found


def test_a_cluster_recovers_from_agents_killed_at_random_instants(crew: list[Machine]) -> None:
    event_log, before = five_nodes.EventLog(), five_nodes.wait_whole(crew)
    chances = {machine.name: random.Random(f"{SEED} {machine.name}") for machine in crew}
    pairs = [(crew[number % 3], crew[3]) for number in range(KILLS)]
    found: list[str] = []
    for pair in pairs:
        if len(found) >= KILLS:
            break

        def one(machine: Machine) -> list[str]:
            chance = chances[machine.name]
            work = give_work(machine, chance)
            killed = kill_at_random(machine, chance, 3)
            event_log.record(f"{machine.name}: killed at work in {killed} after {work}")
            return killed

        with ThreadPoolExecutor(2) as pool:
            for killed in pool.map(one, pair):
                found += killed
        assert five_nodes.wait_whole(crew) == before
        five_nodes.assert_owners(crew)
        event_log.record("whole again")
    at_work = sum(each != "-" for each in found)
    print(f"{len(found)} kills, {at_work} of them at work: one Swarm, nothing doubled, {before}")
    assert at_work, "no kill met an agent at work: the test sees nothing"


def test_a_cluster_recovers_from_machines_killed_at_random_instants(crew: list[Machine]) -> None:
    """A server and the worker lose power while their agents work, and once more on their way up."""
    event_log, before = five_nodes.EventLog(), five_nodes.wait_whole(crew)
    chance = random.Random(SEED)
    for number in range(MACHINE_ROUNDS):
        for machine in (crew[number % 3], crew[3]):
            work = give_work(machine, chance)
            machine.sh("systemctl --no-block restart nodeagent")
            for seconds in (chance.expovariate(1 / MEAN_S), chance.uniform(2, 12)):
                wait_s(seconds)
                machine.kill()
                machine.boot()
            event_log.record(
                f"{machine.name}: killed after {work}, and {seconds:.1f} s after its boot"
            )
        assert five_nodes.wait_whole(crew) == before
        five_nodes.assert_owners(crew)
        event_log.record("whole again")


DRIVER = "/srv/dying_agent"


def drive(machine: Machine) -> None:
    """Have its agent run by the driver that can kill it."""
    cluster.drive(machine, DRIVER)


def on_all(machines: list[Machine], script: str) -> None:
    """Run a script on all machines at the same time, and wait for all."""
    with ThreadPoolExecutor(len(machines)) as pool:
        list(pool.map(lambda machine: machine.sh(script, timeout_s=90), machines))


def forget_everything(machines: list[Machine]) -> None:
    """Back to machines as `nodeagent install` leaves them."""
    on_all(
        machines,
        "systemctl stop nodeagent; docker swarm leave --force >/dev/null 2>&1 || true;"
        "systemctl disable --now nodeagent-consul.service 2>/dev/null;"
        "cd /var/lib/nodeagent && rm -rf identity.json node-token.json engine-options.json "
        "originals images consul; rm -f /etc/docker/daemon.json /run/driver/* /run/nodeagent/*;"
        "systemctl reset-failed docker.service docker.socket; systemctl restart docker.service",
    )
