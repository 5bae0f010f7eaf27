"""The time for eight services, beside `docker stack deploy --detach=false`. No time is judged."""

from __future__ import annotations

import time

from tests.lab.clusters import cluster

SERVICE = f"""
    image: {cluster.BOX_IMAGE}
    command: sleep 1d
    stop_signal: KILL
    deploy: {{endpoint_mode: dnsrr}}"""
COMMANDS = {
    "docker": "docker -H ssh://root@192.0.2.11 stack deploy -q --detach=false -c eight.yaml docker",
    "ours": "nodeagent deploy demo eight.yaml --name ours",
}


def test_eight_services_beside_dockers_client(owner):
    """The update changes one service. Both commands log in with SSH."""
    services = "".join(f"\n  s{number}:{SERVICE}" for number in range(8))
    text = f"services:{services}\n    environment: [RELEASE=$RELEASE]\n"
    (owner.laptop.home / "eight.yaml").write_text(text)
    owner.laptop.must("ssh -o StrictHostKeyChecking=accept-new root@192.0.2.11 true")
    for case, release in {"first": 1, "unchanged": 1, "update": 2}.items():
        seconds = {}
        for name, command in COMMANDS.items():
            began = time.monotonic()
            owner.laptop.must(f"RELEASE={release} {command}")
            seconds[name] = time.monotonic() - began
        print(
            f"{case}: Docker {seconds['docker']:.1f} s, ours {seconds['ours']:.1f} s, "
            f"ratio {seconds['ours'] / seconds['docker']:.2f}"
        )
    replicas = owner["server1"].sh("docker service ls -f name=ours_ --format {{.Replicas}}")
    owner["server1"].sh("docker stack rm docker ours")
    assert replicas.split() == ["1/1"] * 8
