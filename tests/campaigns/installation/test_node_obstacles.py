"""What keeps a machine from becoming a node is named with its fix, and nothing is lost."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

GOOD = """\
cluster: alone
role: server
servers: 1
address: 10.10.0.31
datacenter: lab
consul:
  image: {image}
  archive: {archive}
  sha256: {sha256}
"""
SPEC = "/etc/nodeagent/node.yaml"
# Everything of the owner's and of ours that a refused spec or a blocked step must leave alone.
KEPT = (
    "find /etc /opt/nodeagent /var/lib/nodeagent /usr/local -xdev -type f "
    "-not -path /etc/nodeagent/node.yaml -not -path '/var/lib/nodeagent/engine/*' "
    "-not -name '*.pyc' "  # a new machine compiles its modules meanwhile
    "-not -path '/var/lib/nodeagent/consul/data/*' -printf '%p %i %T@ %s\\n' | sort"
)
# What stands there before Consul is looked at.
FIRST = {
    str(path)
    for path in (
        paths.CONSUL_AUTHORITIES,
        paths.CONSUL_CERTIFICATE,
        paths.CONSUL_KEYS,
        paths.CONSUL_TOKENS,
    )
}


@dataclass(frozen=True)
class Alone:
    """A machine with the agent installed, its Engine running, and nothing made right yet."""

    machine: Machine
    good: str

    def spec(self, text: str) -> None:
        self.machine.write(SPEC, text, 0o600)

    def apply(self, timeout_s: float = 10) -> tuple[int, str]:
        """Exit code and last line of one convergence in the foreground."""
        said = self.machine.run(
            "nodeagent", "apply", "--timeout", str(timeout_s), check=False, timeout_s=120
        )
        lines = [*said.stdout.splitlines(), *said.stderr.splitlines()]
        return said.returncode, lines[-1] if said.returncode != Exit.BAD_SPEC else lines[0]

    def unit(self) -> tuple[str, str]:
        """Start the unit; its state and status text once it has one."""
        machine = self.machine
        machine.run("systemctl", "restart", "--no-block", "nodeagent")

        def settled() -> tuple[str, str] | Waiting:
            shown = machine.run(
                "systemctl", "show", "-p", "ActiveState,StatusText,ExecMainStatus", "nodeagent"
            ).stdout
            values = dict(line.split("=", 1) for line in shown.splitlines())
            state, text = values["ActiveState"], values["StatusText"]
            if state == "failed" and values["ExecMainStatus"] == str(int(Exit.BAD_SPEC)):
                return state, text
            is_verdict = text.startswith(("blocked", "failing", "waiting at quorum", "ready"))
            return (state, text) if state == "active" and is_verdict else Waiting(shown)

        try:
            return wait_until(settled, 60, "the unit to say how it stands")
        finally:
            machine.run("systemctl", "stop", "nodeagent")


@pytest.fixture(scope="module")
def booted(lab: Lab) -> Iterator[Alone]:
    archive = images.consul_archive()
    good = GOOD.format(
        image=cluster.CONSUL_IMAGE,
        archive=lab.serve(archive, "consul.tar"),
        sha256=cluster.digest(archive),
    )
    program = cluster.release()
    data = cluster.cluster_file(
        lab, cluster="alone", servers=1, address="10.10.0.31", join=["10.10.0.31"]
    )
    assert data["agent"]["sha256"] == cluster.digest(program)
    machine = lab.machine(
        "lonely", address="10.10.0.31", user_data=cluster.user_data(data, "server")
    )
    machine.boot()
    cluster.wait_ready([machine])
    machine.wait_cloud_init()
    yield Alone(machine, good)
    machine.destroy()


@pytest.fixture
def alone(booted: Alone) -> Alone:
    machine = booted.machine
    machine.sh(
        "systemctl stop nodeagent; "
        "systemctl reset-failed nodeagent docker.service docker.socket || true;"
        "docker swarm leave --force >/dev/null 2>&1 || true;"
        "systemctl disable --now nodeagent-consul.service 2>/dev/null;"
        "cd /var/lib/nodeagent && rm -rf identity.json node-token.json engine-options.json "
        "originals images consul; rm -f /etc/docker/daemon.json /run/nodeagent/*;"
        "systemctl start docker.service",
        timeout_s=90,
    )
    booted.spec(booted.good)
    return booted


def test_a_wrong_spec_is_refused_and_changes_nothing(alone: Alone) -> None:
    machine, message = alone.machine, "did you mean datacenter?"
    alone.spec(alone.good.replace("datacenter", "datacentre"))
    before = machine.sh(KEPT)
    code, said = alone.apply()
    assert code == Exit.BAD_SPEC
    assert message in said
    assert SPEC in said
    state, text = alone.unit()
    assert state == "failed"
    assert message in text
    assert machine.run("nodeagent", "validate", check=False).returncode == Exit.BAD_SPEC
    assert machine.sh(KEPT) == before
    assert cluster.swarm(machine)["LocalNodeState"] == "inactive"


def blocked(alone: Alone, *messages: str) -> None:
    """Both `apply` and the unit say all this, and `apply` exits with BLOCKED."""
    code, said = alone.apply(60)
    assert code == Exit.BLOCKED, said
    state, text = alone.unit()
    assert state == "active"
    for message in messages:
        assert message in said
        assert message in text


def test_a_running_consul_of_another_datacenter_blocks_and_is_left_alone(
    alone: Alone, lab: Lab
) -> None:
    machine = alone.machine
    url = lab.serve(images.consul_binary(), "consul")
    machine.sh(f"curl -sf -o /tmp/consul {url} && chmod 755 /tmp/consul")
    machine.sh(
        "systemd-run --unit=theirs /tmp/consul agent -dev -bind 127.0.0.1 -datacenter elsewhere"
    )
    try:
        wait_until(
            lambda: (
                machine.run(
                    "curl", "-sf", "http://127.0.0.1:8500/v1/status/leader", check=False
                ).returncode
                == 0
                or Waiting("no answer")
            ),
            30,
            "the owner's Consul",
        )
        pid = machine.run("systemctl", "show", "-P", "MainPID", "theirs").stdout
        blocked(alone, "another Consul runs here already", "datacenter elsewhere", "disable")
        assert machine.run("systemctl", "show", "-P", "MainPID", "theirs").stdout == pid
        # Keys and certificates come first; of Consul itself there is nothing.
        assert set(machine.sh(f"find {paths.CONSUL} -type f").splitlines()) == FIRST
    finally:
        machine.run("systemctl", "stop", "theirs")


def test_a_masked_engine_blocks_and_the_fix_is_named(alone: Alone) -> None:
    machine = alone.machine
    machine.sh("systemctl stop docker.socket docker; systemctl mask docker.service")
    try:
        blocked(alone, "docker.service is masked", "systemctl unmask docker.service")
    finally:
        machine.run("systemctl", "unmask", "docker.service")


def test_an_engine_in_another_swarm_blocks_and_stays_in_it(alone: Alone) -> None:
    machine = alone.machine
    machine.run("docker", "swarm", "init", "--advertise-addr", "10.10.0.31", timeout_s=60)
    theirs = cluster.swarm(machine)["Cluster"]["ID"]
    code, said = alone.apply(60)
    assert code == Exit.BLOCKED
    assert f"this Engine is in another Swarm ({theirs})" in said
    assert "docker swarm leave --force" in said
    assert cluster.swarm(machine)["Cluster"]["ID"] == theirs
    assert f"another Swarm ({theirs})" in alone.unit()[1]
