"""Four machines with nothing but user-data are one Swarm cluster, and stay one."""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Iterable
from pathlib import Path
from xml.etree import ElementTree

import pytest
import yaml

from nodeagent import paths
from nodeagent.errors import Exit
from nodeagent.machine.adapters.terminal import ENTER, HOME, LEAVE
from nodeagent.steps.story import STEPS
from tests.lab import cluster, images
from tests.lab.host import LabError, Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.leftovers import Leftovers, picture
from tests.unit.agent.test_metrics import PROMTOOL, promtool, samples
from tests.unit.operations.test_compose import COMPOSE, read_by_compose

KEYS = ("name", "role", "state", "sentence")  # of a node in `status --cluster --json`
OWNED = "/etc/nodeagent /var/lib/nodeagent /etc/docker /opt/nodeagent /etc/systemd/system"
# Files that containers and daemons write by themselves.
NOT_OURS = "/var/lib/nodeagent/engine/*", "/var/lib/nodeagent/consul/data/*"

# A static busybox cannot use glibc's resolver; its nslookup has one of its own.
FETCH_BY_NAME = """
address=$(nslookup web | awk '/^Address: /{print $2}' | tail -n 1)
printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 5 "$address" 80 | tail -n 1
"""


def owned_files(machine: Machine) -> str:
    """Path, inode, modification time and size of every file of ours."""
    prune = " ".join(f"-not -path '{pattern}'" for pattern in NOT_OURS)
    return machine.sh(f"find {OWNED} {prune} -printf '%p %i %T@ %s\\n' | sort")


def engine_pid(machine: Machine) -> str:
    return machine.run("systemctl", "show", "-P", "MainPID", "docker.service").stdout.strip()


def restarts_of(machine: Machine, unit: str = "docker.service") -> int:
    """How often a unit was stopped since boot, by the journal."""
    return machine.run("journalctl", "-b", "-u", unit).stdout.count(f"Stopping {unit}")


def assert_one_swarm(machines: Iterable[Machine], nodes: set[str] | None = None) -> str:
    """All machines are in one Swarm in their roles, which is also the record's; returns its id.

    Once its managers agree: one that has just come back may elect with the others for a moment.
    """
    machines = list(machines)

    def found() -> str | Waiting:
        try:
            return the_one_swarm(machines, nodes)
        except (AssertionError, LabError) as error:
            return Waiting(str(error)[:500])

    return wait_until(found, 30, "one Swarm")


def the_one_swarm(machines: list[Machine], nodes: set[str] | None) -> str:
    servers = [machine for machine in machines if machine.name.startswith("server")]
    seen = {machine.name: cluster.swarm(machine) for machine in machines}
    assert {info["LocalNodeState"] for info in seen.values()} == {"active"}
    ids = {seen[server.name]["Cluster"]["ID"] for server in servers}
    record = json.loads(cluster.consul_kv(servers[0], "swarm/state"))
    assert ids == {record["swarm_id"]}
    for name, info in seen.items():
        assert info["ControlAvailable"] == name.startswith("server"), name
    listed = cluster.swarm_nodes(servers[0])
    assert set(listed) == (nodes or {machine.name for machine in machines})
    for machine in machines:
        assert listed[machine.name]["ID"] == seen[machine.name]["NodeID"]
    return str(record["swarm_id"])


def wait_listed_ready(manager: Machine, names: Iterable[str]) -> None:
    """Return when a manager lists all these as Ready.

    One just elected refuses to for a moment, and for another lists nodes under others' names.
    """

    def ready() -> bool | Waiting:
        try:
            listed = cluster.swarm_nodes(manager)
        except (AssertionError, LabError) as error:
            return Waiting(str(error)[:1000])
        states = {name: listed.get(name, {}).get("Status") for name in names}
        return Waiting(str(states)) if set(states.values()) != {"Ready"} else True

    wait_until(ready, 60, "every node to be Ready in the Swarm")


def test_four_machines_form_one_swarm(four: list[Machine]) -> None:
    assert_one_swarm(four)
    for machine in four:
        said = machine.run("nodeagent", "status")
        assert said.stdout.startswith(f"{machine.name}: ready")
        assert machine.wait_cloud_init()["errors"] == []


def test_no_agent_keeps_openssl_in_its_memory(four: list[Machine]) -> None:
    """Though all have made keys, met each other and joined a Swarm."""
    for machine in four:
        pid = cluster.status(machine)["pid"]
        loaded = cluster.inside(machine, f"/proc/{pid}/maps").read_text("utf-8")
        assert "python" in loaded
        assert "libcrypto" not in loaded, machine.name


def test_all_modules_are_compiled_beside_the_first_agent(four: list[Machine]) -> None:
    machine = four[0]
    unit = paths.COMPILE_UNIT
    wait_until(lambda: machine.sh(f"systemctl is-active {unit} || :") == "inactive", 60, "its end")
    assert "Started" in machine.sh(f"journalctl --output=cat --unit={unit}")
    library = cluster.inside(machine, f"{paths.PROGRAM}/lib")
    assert len(list(library.rglob("*.pyc"))) == len(list(library.rglob("*.py"))) > 500


def test_the_images_engine_has_started_once(four: list[Machine]) -> None:
    assert [restarts_of(machine) for machine in four] == [0] * len(four)


def test_consul_names_nodes_engines_and_managers(four: list[Machine]) -> None:
    asked = four[-1]

    def passing(service: str) -> set[str]:
        url = f"http://127.0.0.1:8500/v1/health/service/{service}?passing"
        return {each["Node"]["Node"] for each in json.loads(asked.run("curl", "-sf", url).stdout)}

    everybody = {machine.name for machine in four}
    assert passing("nodeagent") == everybody
    assert passing("docker-engine") == everybody
    assert passing("swarm-manager") == set(cluster.SERVERS)


def test_the_timeline_tells_how_each_node_became_ready(four: list[Machine]) -> None:
    server, worker = four[0], four[-1]
    (own,) = json.loads(server.run("nodeagent", "timeline", "--json").stdout)["boots"]
    assert [*own["steps"]] == [step.name for step in STEPS]
    assert 0 < own["agent_s"] < own["ready_s"]
    began = 'date +%s -d "$(systemctl show -P UserspaceTimestamp)"'
    assert abs(own["began"] - int(server.sh(began))) < 10, "the box booted hours ago"

    def cluster_s() -> dict[str, float] | Waiting:
        """A node tells it a moment after it is ready."""
        said = json.loads(server.run("nodeagent", "timeline", "--cluster", "--json").stdout)
        found = {boot["node"]: boot["ready_s"] for boot in said["boots"]}
        return found if len(found) == len(four) else Waiting(str(found))

    found = wait_until(cluster_s, 30, "a timeline of every node")
    assert [*found] == [machine.name for machine in four]
    assert found[server.name] == own["ready_s"]

    lines = server.run("nodeagent", "timeline").stdout.splitlines()
    assert lines[0].startswith(f"{server.name}: ready {own['ready_s']:.1f} s after")
    assert max(map(len, lines)) <= 80
    picture = server.run("nodeagent", "timeline", "--cluster", "--svg", "-").stdout
    names = {each.text for each in ElementTree.fromstring(picture).iter() if each.text}
    assert {machine.name for machine in four} < names
    refused = worker.run("nodeagent", "timeline", "--cluster", check=False)
    assert (refused.returncode, refused.stdout) == (Exit.USAGE, "")


def test_any_node_tells_how_all_stand(four: list[Machine]) -> None:
    """Also somebody who is not root there, of whom Consul knows nothing."""

    def stand(machine: Machine) -> tuple[str, ...]:
        status = json.loads(machine.run("nodeagent", "status", "--json").stdout)
        return machine.name, status["about"]["role"], status["state"], status["sentence"]

    for who, machine in (("root", four[0]), ("nobody", four[-1])):
        ask = ("runuser", "-u", who, "--", "nodeagent", "status", "--cluster")

        def told(machine: Machine, *ask: str) -> bool | Waiting:
            nodes = json.loads(machine.run(*ask, "--json", check=False).stdout)["nodes"]
            said = [tuple(each[key] for key in KEYS) for each in nodes]
            return said == [stand(each) for each in four] or Waiting(said)

        wait_until(functools.partial(told, machine, *ask), 60, "Consul to know them all")
        text = machine.run(*ask).stdout
        assert text.startswith("4 of 4 nodes are ready\n")
        assert max(map(len, text.splitlines())) <= 80


def test_a_terminal_shows_all_nodes_live(four: list[Machine]) -> None:
    watch = "nodeagent status --cluster --watch --timeout 2"
    drawn = four[-1].run("script", "--quiet", "--return", "--command", watch, "/dev/null").stdout
    assert drawn.count(HOME) == 1, "nothing was news"
    assert drawn.index(ENTER) < drawn.index("4 of 4 nodes are ready") < drawn.index(LEAVE)


def test_prometheus_reads_how_a_node_stands(four: list[Machine]) -> None:
    machine = four[0]
    machine.sh(f"mkdir -p {paths.METRICS.parent}")
    machine.run("systemctl", "restart", "nodeagent.service")
    cluster.wait_ready([machine])

    def written() -> str | Waiting:
        file = cluster.inside(machine, str(paths.METRICS))
        text = file.read_text("utf-8") if file.exists() else ""
        return text if 'state{state="ready"} 1' in text else Waiting(text[:300])

    text = wait_until(written, 60, "the metrics")
    machine.sh(f"rm -r {paths.METRICS.parent}")
    found = samples(text)
    assert found["ready_seconds",] > 0
    assert found["certificate_expiry_timestamp_seconds", "consul"] > time.time()
    assert PROMTOOL is None or promtool(text) == (0, "")


def test_consuls_own_command_is_at_hand_on_every_node(four: list[Machine]) -> None:
    for machine in four:
        said = machine.run("nodeagent", "consul", "members").stdout.splitlines()
        listed = [line.split()[0] for line in said if " alive " in line]
        assert listed == [each.name for each in four]
    put = ("nodeagent", "consul", "kv", "put", "mine", "all mine")
    refused = four[-1].run(*put, check=False)
    assert refused.returncode == 1, "a worker's token is a worker's"
    assert "Permission denied" in refused.stderr
    four[0].run(*put)
    four[0].run("nodeagent", "consul", "kv", "delete", "mine")


def test_compose_tells_what_runs(four: list[Machine], tmp_path: Path) -> None:
    for machine in (four[0], four[-1]):
        text = machine.run("nodeagent", "compose").stdout
        [service] = yaml.safe_load(text)["services"].values()
        assert service["image"] == cluster.CONSUL_IMAGE
        command = machine.sh(f"tr '\\0' ' ' </proc/{cluster.consul_pid(machine)}/cmdline")
        assert service["command"] == command.split()[1:]
        if COMPOSE is not None:
            assert list(read_by_compose(text, tmp_path / "docker-compose.yml")) == ["consul"]


def test_an_overlay_network_spans_the_nodes(lab: Lab, four: list[Machine]) -> None:
    url = lab.serve(images.box_archive(), "box.tar")
    server, worker = four[0], four[-1]
    for machine in (server, worker):
        machine.sh(f"curl -sf {url} | docker load")
    server.run("docker", "network", "create", "-d", "overlay", "--attachable", "spanning")
    try:
        run = ("docker", "run", "-d", "--name", "web", "--network", "spanning", cluster.BOX_IMAGE)
        server.run(*run, "sh", "-c", "echo found > index.html && httpd -f -p 80")
        ask = ("docker", "run", "--rm", "--network", "spanning", cluster.BOX_IMAGE)

        def answer() -> bool | Waiting:
            said = worker.run(*ask, "sh", "-c", FETCH_BY_NAME, check=False)
            return True if said.stdout == "found\n" else Waiting(said.stdout + said.stderr)

        wait_until(answer, 60, "a container on worker1 to reach one on server1 by name")
    finally:
        server.run("docker", "rm", "-f", "web", check=False)
        wait_until(
            lambda: (
                (server.run("docker", "network", "rm", "spanning", check=False).returncode == 0)
                or Waiting("in use")
            ),
            30,
            "the network to go",
        )


def test_who_leaves_something_on_shared_machines_is_named(four: list[Machine]) -> None:
    leftovers = Leftovers(four, picture(four))
    drop_in = "/run/systemd/system/docker.service.d/left.conf"
    four[1].write(drop_in, "")
    for test in ("test_careless", "test_next"):
        leftovers.note(test)
    with pytest.raises(LabError, match=f"test_careless has left server2: {drop_in}"):
        leftovers.assert_none(0)
    four[1].run("rm", drop_in)
    leftovers.assert_none()


def test_apply_again_changes_nothing(four: list[Machine]) -> None:
    for machine in four:
        cluster.wait_images_noted(machine)
        before = owned_files(machine), engine_pid(machine), cluster.consul_pid(machine)
        said = machine.run("nodeagent", "apply", timeout_s=60)
        assert said.stdout.strip().endswith("(0 changes made)")
        planned = json.loads(machine.run("nodeagent", "plan", "--json").stdout)
        assert [step["changes"] for step in planned["steps"].values()] == [[]] * len(STEPS)
        # Of another file's spec the running agent knows nothing: the command looks for itself.
        machine.run("cp", str(paths.SPEC), "/root/same.yaml")
        looked = machine.run("nodeagent", "plan", "--json", "--spec", "/root/same.yaml").stdout
        assert json.loads(looked) == planned
        assert (owned_files(machine), engine_pid(machine), cluster.consul_pid(machine)) == before


def test_an_engine_restart_leaves_consul_alone(four: list[Machine]) -> None:
    machine = four[1]
    before = engine_pid(machine), cluster.consul_pid(machine)
    machine.run("systemctl", "restart", "docker.service", timeout_s=60)
    assert engine_pid(machine) != before[0]
    assert cluster.consul_pid(machine) == before[1]
    cluster.wait_ready(four)
    wait_listed_ready(four[0], [each.name for each in four])


def test_the_ready_target_is_reached_after_the_cluster(four: list[Machine]) -> None:
    machine = four[-1]
    machine.run("systemctl", "start", "nodeagent-ready.target", timeout_s=60)
    state = machine.run("systemctl", "is-active", "nodeagent-ready.target").stdout.strip()
    assert state == "active"


def test_a_loop_that_hangs_is_killed_by_the_watchdog(four: list[Machine]) -> None:
    """The spec becomes a pipe nobody writes to: the read hangs as a call to a dead disk would."""
    machine = four[-1]
    drop_in = "/run/systemd/system/nodeagent.service.d/watchdog.conf"
    machine.write(drop_in, "[Service]\nWatchdogSec=3\n")
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "restart", "nodeagent.service")
    cluster.wait_ready([machine])
    spec = machine.read("/etc/nodeagent/node.yaml")
    try:
        machine.sh("mv /etc/nodeagent/node.yaml /tmp/kept && mkfifo /etc/nodeagent/node.yaml")

        def barked() -> bool | Waiting:
            said = machine.journal("nodeagent.service")
            return "Watchdog timeout" in said or Waiting(said[-300:])

        wait_until(barked, 90, "the watchdog")
    finally:
        machine.sh("rm -f /etc/nodeagent/node.yaml && mv /tmp/kept /etc/nodeagent/node.yaml")
        machine.sh(f"rm -rf {drop_in} && systemctl daemon-reload")
        machine.run("systemctl", "restart", "nodeagent.service")
    assert machine.read("/etc/nodeagent/node.yaml") == spec
    cluster.wait_ready([machine])


def test_a_rebooted_server_returns_by_itself(four: list[Machine]) -> None:
    before = assert_one_swarm(four)
    four[0].reboot()
    cluster.wait_ready(four)
    wait_listed_ready(four[1], [each.name for each in four])
    assert assert_one_swarm(four) == before
    assert restarts_of(four[0]) == 0


def test_all_machines_lose_power_at_once_and_come_back(four: list[Machine]) -> None:
    before = assert_one_swarm(four)
    for machine in four:
        machine.kill()
    for machine in four:
        machine.boot()
    cluster.wait_ready(four)
    wait_listed_ready(four[0], [each.name for each in four])
    assert assert_one_swarm(four) == before


def test_a_worker_whose_token_was_deleted_gets_another_as_its_sentence_says(
    four: list[Machine],
) -> None:
    worker = four[-1]
    cluster.forget_token(four[0], worker.name)

    def sentence() -> str | Waiting:
        said = cluster.status(worker)
        is_blocked = said.get("state") == "blocked"
        return str(said["sentence"]) if is_blocked else Waiting(str(said.get("sentence")))

    worker.run("systemctl", "restart", "nodeagent")  # or it would look only half a minute later
    cure = f"rm {paths.NODE_TOKEN}"
    assert f"; {cure}" in wait_until(sentence, 60, "the agent to miss its token")
    worker.sh(f"{cure}; systemctl restart nodeagent")
    cluster.wait_ready([worker])


@pytest.mark.full
def test_a_node_that_does_not_get_on_names_the_cause_by_itself(four: list[Machine]) -> None:
    """What `diagnose` would say to a person, though the agent sees less itself."""
    worker = four[-1]
    forbidden = [f"unreachable {address}/32" for address in cluster.SERVERS.values()]
    worker.sh("\n".join(f"ip route add {each}" for each in forbidden))

    def told() -> bool | Waiting:
        said = cluster.status(worker)
        is_it = said.get("diagnosis", "").startswith("BROKEN host.net.route: a route forbids")
        return is_it or Waiting(f"{said.get('sentence')}; {said.get('diagnosis')}")

    try:
        wait_until(told, 300, "the cause to be named")
    finally:
        worker.sh("\n".join(f"ip route del {each}" for each in forbidden))
        cluster.wait_ready(four)


def an_hour_later(lab: Lab, name: str, address: str) -> Machine:
    """A new worker whose agent lives an hour later than everything else; off."""
    (machine,) = cluster.make(lab, cluster.cluster_file(lab), {name: address})
    cluster.install_driver(machine, "/srv/later")
    machine.write(
        "/etc/systemd/system/nodeagent.service.d/later.conf",
        "[Service]\nExecStart=\nExecStart=/srv/later\n",
    )
    return machine


@pytest.mark.full
def test_a_machine_that_comes_an_hour_later_joins(lab: Lab, four: list[Machine]) -> None:
    machine = an_hour_later(lab, "worker2", "10.10.0.22")
    machine.boot()
    cluster.wait_ready([machine])
    hours = (cluster.status(machine)["updated"] - cluster.status(four[0])["updated"]) / 3600
    assert 0.9 < hours < 1.1, "the clock was not faked"
    assert_one_swarm([*four, machine])
    cluster.retire(machine)


@pytest.mark.full
def test_it_joins_when_the_first_server_is_gone_too(lab: Lab, four: list[Machine]) -> None:
    record = json.loads(cluster.consul_kv(four[0], "swarm/state"))
    first = next(machine for machine in four if machine.name == record["node"])
    first.kill()
    machine = an_hour_later(lab, "worker3", "10.10.0.23")
    machine.boot()
    try:
        cluster.wait_ready([machine])
        others = [each for each in four if each is not first and each.name.startswith("server")]
        assert cluster.swarm(machine)["LocalNodeState"] == "active"
        wait_listed_ready(others[0], [machine.name])
    finally:
        first.boot()
        cluster.wait_ready(four)
        cluster.retire(machine)
