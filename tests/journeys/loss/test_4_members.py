"""A server becomes a worker and a server again; members leave, and others replace them."""

from __future__ import annotations

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from tests.journeys.loss import servers_name
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.membership import (
    alone_in_the_swarm,
    assert_has_left,
    assert_one_swarm,
    no_trace,
    voters,
)
from tests.lab.observers.units import invocation
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups


def wait_servers(server: Machine, count: int) -> None:
    """Return when the Swarm has so many managers, and Consul so many voters."""

    def are_as_many() -> bool | Waiting:
        managers = server.sh("docker node ls --quiet --filter role=manager").split()
        found = managers, voters(server)
        return [len(each) for each in found] == [count, count] or Waiting(found)

    wait_until(are_as_many, 120, f"{count} managers and voters")


def follower(site: Site) -> Machine:
    """A server that does not lead the Swarm, and is not the first one."""
    listed = cluster.swarm_nodes(site.servers[0])
    return next(each for each in site.servers[1:] if listed[each.name]["ManagerStatus"] != "Leader")


def test_a_server_becomes_a_worker_and_a_server_again(site: Site) -> None:
    backups.wait_stack(site.all, "worker1")
    first, turned = site.servers[0], follower(site)
    spec, keys = turned.read(str(paths.SPEC)), cluster.server_secrets()

    def running() -> tuple[str, ...]:
        node_id = cluster.swarm(turned)["NodeID"]
        return node_id, invocation(turned, paths.ENGINE_UNIT), backups.container(turned, "web")

    before = running()
    turned.run("test", "-S", str(paths.SWARM_CONTROL_SOCKET))  # the agent waits for it to go
    cluster.edit_spec(turned, role="worker")
    wait_servers(first, 2)
    cluster.wait_ready(site.all)
    assert cluster.status(turned)["about"]["role"] == "worker"
    token = cluster_secrets.derive_token(LocalPki(), keys.cluster_key, "server token")
    folders = [str(path) for path in (paths.SPEC.parent, paths.STATE, paths.RUN)]
    for secret in (keys.cluster_key, token):
        found = turned.run("grep", "-rlaF", "-e", secret.reveal(), *folders, check=False)
        assert found.stdout == "", "a worker may not have it"
    assert running() == before, first.sh("docker service ps --no-trunc shop_web; docker node ls")

    turned.write("/root/secrets.json", cluster_secrets.dump(keys).reveal(), 0o600)
    turned.write("/root/node.yaml", spec, 0o600)
    cluster.edit_spec(turned, role="server")
    cluster.wait_state(turned, "blocked", "nodeagent install --spec")
    turned.sh("nodeagent install --spec /root/node.yaml --secrets /root/secrets.json", timeout_s=60)
    wait_servers(first, 3)
    cluster.wait_ready(site.all)
    if "Restarting swarm" in turned.journal("docker", "-5min"):
        # It had joined through the server that has moved: see campaigns/chaos/test_promotion.py.
        assert_one_swarm(site.all)
        assert cluster.swarm(turned)["NodeID"] == before[0]
    else:
        assert running() == before


def test_a_server_leaves_and_a_new_one_joins(site: Site) -> None:
    first, second, leaving = site.servers
    leaving.sh("nodeagent leave", timeout_s=120)
    assert_has_left(leaving)
    site.destroy([leaving.name])
    wait_until(lambda: no_trace(first, leaving.name), 90, "the server to be forgotten")
    assert voters(first) == [first.name, second.name]

    refused = second.run("nodeagent", "leave", check=False, timeout_s=60)
    assert (refused.returncode, "a quorum takes 2" in refused.stdout) == (Exit.BLOCKED, True)
    assert cluster.swarm_nodes(first)[second.name]["Availability"] == "Active"

    servers_name.publish(site)
    site.add("server4", "10.10.0.14")
    servers_name.publish(site)
    wait_servers(first, 3)
    assert_one_swarm(site.all)


def test_a_worker_made_anew_under_its_name_waits_for_one_command(site: Site) -> None:
    server = site.servers[0]
    site.destroy(["worker1"])
    [worker] = site.make({"worker1": "10.10.0.22"})
    site.boot([worker])
    status = cluster.wait_state(worker, "blocked", "a machine named worker1 has a token already")
    assert "nodeagent secrets forget" in status["sentence"]
    server.run("nodeagent", "secrets", "forget", "worker1")
    cluster.wait_ready([worker])
    wait_until(lambda: alone_in_the_swarm(server, worker), 180, "its old entry to go")
    assert "worker1" not in backups.labels(server), "it has none of the old machine's volumes"
    server.sh("docker node update --label-add disk=fast worker1")
    backups.wait_stack(site.all, "worker1")
