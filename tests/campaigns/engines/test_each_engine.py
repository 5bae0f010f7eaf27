"""A single server on each Engine: its health checks, a reboot, and an option that it dies of."""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterator

import pytest

from nodeagent.agent.loop import IDLE_INTERVAL_S
from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.journeys.engines.test_each_engine import NATIVE, single_server
from tests.lab.bench import tried_versions
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import STARTS
from tests.lab.observers.discovery import SERVER, wait_listed
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine

SYSTEM_DOCKER = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"


@pytest.fixture(scope="module", params=FLAVOURS if tried_versions.IS_WRITING else NATIVE)
def machine(lab: Lab, request: pytest.FixtureRequest) -> Iterator[Machine]:
    with single_server(lab, request.param) as [server]:
        yield server


def test_it_is_a_native_swarm(machine: Machine) -> None:
    """Also Debian 12's Engine, whose version 20.10 suggests that it could be classic."""
    assert machine.read(str(paths.SWARM_MODE)) == "native\n"
    assert machine.sh("docker info -f '{{.Swarm.LocalNodeState}}'") == "active"


def test_the_system_engine_leaves_the_network_alone(machine: Machine) -> None:
    """As it starts with nothing in it, as with a classic Swarm, and when it is stopped."""
    docker0, engine = "cat /sys/class/net/docker0/ifindex", paths.SYSTEM_ENGINE_UNIT
    before = machine.sh(docker0)
    machine.sh(f"systemctl stop nodeagent; {SYSTEM_DOCKER} rm -f consul || :", check=False)
    machine.run("systemctl", "stop", engine)
    assert "nodeagent-sys" not in machine.sh("ls /sys/class/net")
    machine.sh(f"systemctl start {engine}")
    assert machine.sh(docker0, check=False) == before
    rules = machine.sh("ip route; iptables-save; ip6tables-save")
    assert "nodeagent-sys" not in rules
    assert "169.254." not in rules
    addresses = machine.sh("ip -o address show dev nodeagent-sys").splitlines()
    assert [line.split()[2:4] for line in addresses] == [["inet", "169.254.53.57/30"]]
    # A container that somebody puts there all the same hears nothing, not even of this machine.
    machine.sh(f"curl -sSf {machine.lab.serve(images.box_archive())} | {SYSTEM_DOCKER} load")
    asks = f"ip route; ping -c1 -W1 169.254.53.57 || ping -c1 -W1 {machine.address} || echo nothing"
    heard = machine.sh(f"{SYSTEM_DOCKER} run --rm {images.BOX_IMAGE} sh -c '{asks}'")
    assert heard.startswith("default via 169.254.53.57")
    assert heard.endswith("nothing")
    machine.sh("systemctl start nodeagent")
    cluster.wait_ready([machine])


#: Toggles a container's health, and tells how long after the Engine's event its name followed.
FOLLOW = """
import json, socket, subprocess, time

def resolves():
    try:
        return bool(socket.getaddrinfo("shop.service.consul", None, socket.AF_INET))
    except socket.gaierror:
        return False

watch = ["docker", "events", "--since=0", "--filter=event=health_status", "--format={{json .}}"]
with subprocess.Popen(watch, stdout=subprocess.PIPE) as events:
    assert "unhealthy" in json.loads(events.stdout.readline())["Action"]
    assert not resolves()
    for command in ["touch", "rm"] * 3:
        subprocess.run(["docker", "exec", "shop", command, "/well"], check=True)
        while resolves() != (command == "touch"):
            time.sleep(0.02)  # DNS tells of no change: it is asked again, which sets the precision
        print(time.time() - json.loads(events.stdout.readline())["timeNano"] / 1e9)
    events.kill()
"""


def test_a_name_follows_the_healthcheck(machine: Machine) -> None:
    """Engines since 25 keep a container's health in memory alone, and older ones in a file."""
    machine.sh(f"curl -sSf {machine.lab.serve(images.box_archive())} | docker load")
    machine.run(
        *("docker", "run", "--detach", "--name=shop", "--publish=8088:80"),
        *("--env=SERVICE_NAME=shop", "--health-cmd=test -e /well"),
        *("--health-interval=0.5s", "--health-retries=1"),
        *(images.BOX_IMAGE, "sh", "-c", SERVER),
    )
    wait_listed(machine, {"shop": [(f"{machine.address}:8088", "critical")]})
    printed = machine.run("python3", "-I", "-c", FOLLOW, timeout_s=90).stdout
    late_s = [round(float(line), 2) for line in printed.split()]
    comes_s, goes_s = late_s[::2], late_s[1::2]
    print(f"Engine {FLAVOURS[machine.flavour].engine}: comes after {comes_s}, goes after {goes_s}")
    assert max(statistics.median(comes_s), statistics.median(goes_s)) < IDLE_INTERVAL_S / 4, (
        "by events"
    )
    machine.sh("docker rm -f shop")


def test_after_a_reboot_its_engine_starts_once(machine: Machine) -> None:
    machine.reboot()
    cluster.wait_ready([machine])
    assert int(machine.sh(STARTS)) == 1, "the options are there already"
    tried_versions.note(machine)


def apply_options(machine: Machine, options: str) -> str:
    """Return what `apply` says of these options; afterwards the spec is as it was, and applied."""
    spec, before = machine.read(str(paths.SPEC)), json.loads(machine.read(str(paths.DAEMON_JSON)))
    machine.write(str(paths.SPEC), f"{spec}engine: {{options: {{{options}}}}}\n", 0o600)
    try:
        done = machine.run("nodeagent", "apply", check=False, timeout_s=180)
        assert done.returncode == Exit.BLOCKED, done.stdout + done.stderr
        assert json.loads(machine.read(str(paths.DAEMON_JSON))) == before
        assert machine.sh("systemctl is-active docker") == "active"
    finally:
        machine.write(str(paths.SPEC), spec, 0o600)
        machine.run("nodeagent", "apply", timeout_s=180)
    return " ".join(done.stdout.split())


def test_an_option_that_the_engine_dies_of_is_reverted(machine: Machine) -> None:
    said = apply_options(machine, "bridge: nosuchbr0")
    assert re.search("back on its last good options.*nosuchbr0 must be created manually", said)


def test_the_agent_reads_in_its_sandbox_why_the_engine_has_died(machine: Machine) -> None:
    spec = machine.read(str(paths.SPEC))
    machine.write(str(paths.SPEC), f"{spec}engine: {{options: {{bridge: otherbr0}}}}\n", 0o600)
    try:
        machine.sh("systemctl restart nodeagent")
        wait_until(lambda: "last good" in cluster.status(machine)["sentence"], 120, "the way back")
        assert "otherbr0 must be created manually" in cluster.status(machine)["sentence"]
    finally:
        machine.write(str(paths.SPEC), spec, 0o600)
        machine.run("nodeagent", "apply", timeout_s=180)
