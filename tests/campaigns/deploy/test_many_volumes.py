"""A stack with 500 new volumes. Its services have no replicas, so that two processors suffice."""

from __future__ import annotations

import itertools
import json
import time

from tests.lab.clusters import cluster

COUNT = 500
DEPLOY = "nodeagent deploy demo many.yaml --name many"
#: Kills the deployment when some of its services exist.
KILLED = f"""{DEPLOY} >/dev/null & deployment=$!
until nodeagent ssh demo -- docker service ls -q | grep -q .; do kill -0 $deployment || exit; done
kill -KILL $deployment"""


def test_each_node_is_updated_once_and_a_retry_continues(owner):
    server, since = owner["server1"], int(time.time())
    services = {}
    for n, node in zip(range(COUNT), itertools.cycle(owner.machines)):
        placement = {"constraints": [f"node.hostname=={node}"]}
        deploy = {"replicas": 0, "endpoint_mode": "dnsrr", "placement": placement}
        services[f"s{n}"] = {"image": cluster.BOX_IMAGE, "deploy": deploy}
        services[f"s{n}"]["volumes"] = [f"v{n}:/data"]
    stack = {"services": services, "volumes": {f"v{n}": {} for n in range(COUNT)}}
    (owner.laptop.home / "many.yaml").write_text(json.dumps(stack))

    def labels():
        nodes = json.loads(server.sh("docker node inspect $(docker node ls -q)"))
        return {
            each["ID"]: [it for it in each["Spec"]["Labels"] if "many_" in it] for each in nodes
        }

    # The Engine keeps only its last 256 events, so they are followed from the start.
    events = f"docker events --since {since} -f type=node -f event=update"
    server.sh(f"systemd-run --unit node-events sh -c '{events} >/tmp/node-events'")
    owner.laptop.must(KILLED)
    recorded = labels()
    assert [len(each) for each in recorded.values()] == [COUNT // 4] * 4
    assert server.sh("systemctl stop node-events; cat /tmp/node-events").count("node update") == 4

    began = time.monotonic()
    said = owner.laptop.must(DEPLOY)
    print(f"the retry: {said.count(': create')} created, {time.monotonic() - began:.1f} s")
    assert said.count(": create") < COUNT
    assert "Stack many is up." in said
    assert labels() == recorded
    assert len(server.sh("docker service ls -q").split()) == COUNT

    began = time.monotonic()
    assert "many_s" not in owner.laptop.must(DEPLOY), "only a changed service is listed"
    print(f"unchanged: {time.monotonic() - began:.1f} s")
    owner.laptop.must("nodeagent undeploy demo many --yes")
    assert server.sh("docker service ls -q") == ""
