"""The commands that show a node and its cluster, or write files for new ones."""

from __future__ import annotations

import functools
import json
import time
from pathlib import Path
from xml.etree import ElementTree

import yaml

from nodeagent.agent.step_order import STEPS
from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine.terminal import CURSOR_HOME, ENTER_ALTERNATE_SCREEN, LEAVE_ALTERNATE_SCREEN
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.unit.agent.operations.test_compose import read_by_compose
from tests.unit.agent.status.test_prometheus_metrics import promtool, samples

KEYS = ("name", "role", "state", "sentence")  # of a node in `status --cluster --json`
OWNED = "/etc/nodeagent /var/lib/nodeagent /etc/docker /opt/nodeagent /etc/systemd/system"
# Files that containers and daemons write by themselves.
NOT_OURS = "/var/lib/nodeagent/engine/*", "/var/lib/nodeagent/consul/data/*"


def owned_files(machine: Machine) -> str:
    """Path, inode, modification time and size of every file of ours."""
    prune = " ".join(f"-not -path '{pattern}'" for pattern in NOT_OURS)
    return machine.sh(f"find {OWNED} {prune} -printf '%p %i %T@ %s\\n' | sort")


def test_the_timeline_shows_how_each_node_became_ready(four: list[Machine]) -> None:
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
    svg = server.run("nodeagent", "timeline", "--cluster", "--svg", "-").stdout
    names = {each.text for each in ElementTree.fromstring(svg).iter() if each.text}
    assert {machine.name for machine in four} < names
    refused = worker.run("nodeagent", "timeline", "--cluster", check=False)
    assert (refused.returncode, refused.stdout) == (Exit.USAGE, "")


def test_any_node_shows_the_status_of_all(four: list[Machine]) -> None:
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
        assert "\n4 of 4 nodes are ready\n" in text
        heading, *rows = (line.split() for line in text.splitlines()[:5])
        assert heading[:6] == ["NAME", "ROLE", "STATE", "ADDRESS", "AGENT", "DOCKER"]
        assert [(row[0], row[3]) for row in rows] == [(each.name, each.address) for each in four]
        assert max(map(len, text.splitlines())) <= 80


def test_a_terminal_shows_all_nodes_live(four: list[Machine]) -> None:
    watch = "nodeagent status --cluster --watch --timeout 2"
    drawn = four[-1].run("script", "--quiet", "--return", "--command", watch, "/dev/null").stdout
    assert drawn.count(CURSOR_HOME) == 1, "nothing was news"
    assert (
        drawn.index(ENTER_ALTERNATE_SCREEN)
        < drawn.index("4 of 4 nodes are ready")
        < drawn.index(LEAVE_ALTERNATE_SCREEN)
    )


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
    assert promtool(text) == (0, "")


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


def test_compose_lists_the_containers_that_run(four: list[Machine], tmp_path: Path) -> None:
    for machine in (four[0], four[-1]):
        text = machine.run("nodeagent", "compose").stdout
        [service] = yaml.safe_load(text)["services"].values()
        assert service["image"] == cluster.CONSUL_IMAGE
        command = machine.sh(f"tr '\\0' ' ' </proc/{cluster.consul_pid(machine)}/cmdline")
        assert service["command"] == command.split()[1:]
        assert list(read_by_compose(text, tmp_path / "docker-compose.yml")) == ["consul"]


def test_apply_again_changes_nothing(four: list[Machine]) -> None:
    for machine in (four[0], four[-1]):
        cluster.wait_images_noted(machine)
        machine.sh("nodeagent record-baseline", timeout_s=120)  # or the verbs compile modules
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


def test_a_node_writes_keys_and_user_data_and_checks_its_spec(four: list[Machine]) -> None:
    server = four[0]
    server.sh("nodeagent secrets new /root/other.json; nodeagent validate")
    assert server.sh("stat -c %a /root/other.json; rm /root/other.json") == "600"
    assert server.sh("nodeagent user-data --role worker").startswith("#cloud-config")
    schema = json.loads(server.sh("nodeagent schema"))
    assert schema == json.loads((pages.DOCS / "node.schema.json").read_text("utf-8"))
