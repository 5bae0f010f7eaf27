"""A Swarm with more than 4 MiB of state, on an Engine that cannot send such a snapshot.

Name an Engine from 29.1.0 to 29.4.3 with NODEAGENT_LAB_DOCKERD. Each step needs the last.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.core.quantities import MIB
from nodeagent.machine.model import SwarmSnapshot
from nodeagent.machine.swarm import raft_snapshots
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import paused
from tests.lab.rig import versions
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import swarm_copies, volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import repositories

pytestmark = pytest.mark.in_order

CONFIG_BYTES = 1_000_000
CANNOT_SEND = "cannot send that to another manager"


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    engine, large = versions.engine(), SwarmSnapshot("", 6 * MIB, "intact")
    if engine is None or raft_snapshots.can_send(versions.version(engine), large):
        pytest.skip("NODEAGENT_LAB_DOCKERD names no Engine from 29.1.0 to 29.4.3")
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11})
        made.laptop.must("nodeagent bootstrap demo machines.txt")
        made["server1"].sh("echo hush | docker secret create word -")
        made["server1"].sh(
            f"{volumes.CREATE} --name idle --secret word --stop-signal KILL "
            f"{cluster.BOX_IMAGE} sleep 1d"
        )
        yield made


def objects(manager: Machine) -> str:
    """The ids and names of the services, secrets and configs, and a digest of the contents."""
    return manager.sh(
        "for kind in service secret config; do "
        "docker $kind ls --format '{{.ID}} {{.Name}}' | sort; done; "
        "docker config inspect -f '{{json .Spec.Data}}' $(docker config ls -q | sort) | sha256sum",
        timeout_s=120,
    )


def restore_with(owner: Owner, mib: int, numbers: dict[str, int]) -> str:
    """Give the state this size, and restore it onto new machines; return its objects."""
    server = next(iter(owner.machines.values()))
    server.sh("docker config ls --quiet | xargs --no-run-if-empty docker config rm")
    for number in range(mib * MIB // CONFIG_BYTES + 1):
        server.sh(f"head -c {CONFIG_BYTES} /dev/urandom | docker config create large{number} -")
    expected = objects(server)
    site.back_up(owner)
    owner.destroy(*owner.machines)
    owner.rent(numbers)
    restore = "nodeagent restore demo --machines machines.txt"
    # After an earlier restore there are two clusters to choose from, and the newer is listed last.
    choices = re.findall(rf"{restore} --from \w+", owner.laptop.type(f"{restore} --plan"))
    owner.laptop.must(choices[-1] if choices else restore)
    return expected


def assert_kept_after_election(owner: Owner, expected: str) -> None:
    servers = list(owner.machines.values())
    listed = cluster.swarm_nodes(servers[0])
    [leader] = [each for each in servers if listed[each.name]["ManagerStatus"] == "Leader"]
    other = next(each for each in servers if each != leader)

    def has_new_leader() -> bool | Waiting:
        said = other.sh("docker node ls 2>&1 || true", timeout_s=60)
        leaders = [line for line in said.splitlines() if " Leader" in line]
        return (bool(leaders) and leader.name not in leaders[0]) or Waiting(said)

    with paused(leader):
        leader.sh("systemctl stop docker.socket docker.service", timeout_s=120)
        wait_until(has_new_leader, 120, "another leader")
        assert objects(other) == expected
        leader.sh("systemctl start docker.socket docker.service", timeout_s=120)
    cluster.wait_ready(servers)
    for log in cluster.on_all(servers, "journalctl -o cat -u docker"):
        assert "failed to restore cluster from snapshot" not in log


def write_large_snapshots(owner: Owner) -> None:
    swarm_copies.write_snapshots(next(iter(owner.machines.values())))
    for server in owner.machines.values():
        cluster.wait_state(server, "ready", CANNOT_SEND)


def test_12_mib_survive_a_restore_and_an_election(owner: Owner) -> None:
    expected = restore_with(owner, 12, {"server5": 15, "server6": 16, "server7": 17})
    assert_kept_after_election(owner, expected)


def test_add_is_refused_and_recover_lets_servers_join_again(owner: Owner) -> None:
    write_large_snapshots(owner)
    expected = objects(owner["server5"])
    owner.rent({"server8": 18})
    add = "nodeagent add demo server8 192.0.2.18 10.10.0.18"
    said = owner.laptop.type(add)
    assert (CANNOT_SEND in said, said.endswith(f"exit {Exit.BLOCKED:d}")) == (True, True), said
    assert not cluster.inside(owner["server8"], str(paths.PROGRAM)).exists()

    owner.destroy("server6", "server7")
    owner.laptop.must("nodeagent recover demo --gone server6 --gone server7 --yes")
    owner.laptop.must(add)
    owner["server8"].sh("docker node demote server5")  # its agent has it promoted again

    def is_leader() -> bool | Waiting:
        said = owner["server8"].sh("docker node ls 2>&1 || true", timeout_s=60)
        return any("server8" in e and "Leader" in e for e in said.splitlines()) or Waiting(said)

    wait_until(is_leader, 120, "server8 to lead")
    assert objects(owner["server8"]) == expected

    def is_manager_again() -> bool | Waiting:
        listed = cluster.swarm_nodes(owner["server8"])
        has_api = owner["server5"].run("docker", "node", "ls", check=False).returncode == 0
        return (listed["server5"]["ManagerStatus"] == "Reachable" and has_api) or Waiting(listed)

    wait_until(is_manager_again, 180, "server5 to be a manager again")
    cluster.wait_ready(owner.machines.values())


def test_6_mib_survive_a_restore_and_an_election(owner: Owner) -> None:
    expected = restore_with(owner, 6, {"server2": 12, "server3": 13, "server4": 14})
    assert_kept_after_election(owner, expected)


def test_a_server_from_user_data_waits_and_is_demoted_if_it_is_joined_by_hand(owner: Owner) -> None:
    write_large_snapshots(owner)
    server, lab = owner["server2"], owner.lab
    user_data = (owner.laptop.home / "demo/server.yaml").read_text()
    new = lab.machine("server9", address="10.10.0.19", user_data=user_data)
    owner.machines[new.name] = new
    repositories.use_only(new, repositories.nftables_source(lab))
    new.boot()
    new.wait_cloud_init(300)
    cluster.wait_state(new, "blocked", CANNOT_SEND)
    assert cluster.swarm(new)["LocalNodeState"] == "inactive"

    token = server.sh("docker swarm join-token --quiet manager").strip()
    join = f"docker swarm join --advertise-addr {new.address} --token {token} {server.address}"
    new.sh(f"{join} || true", timeout_s=120)  # it may not return in time
    swarm_copies.wait_demoted(new)
    assert "failed to restore cluster from snapshot" in new.sh("journalctl -o cat -u docker")
    cluster.wait_state(new, "blocked", CANNOT_SEND)
    assert cluster.swarm_nodes(server)[new.name]["ManagerStatus"] == ""
