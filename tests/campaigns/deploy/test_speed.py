"""Times, beside `docker stack deploy --detach=false` and for many services. None is judged."""

from __future__ import annotations

import statistics
import time

from tests.lab.clusters import cluster
from tests.lab.standins import docker_client

SERVICE = f"""
    image: {cluster.BOX_IMAGE}
    command: sleep 1d
    stop_signal: KILL
    deploy: {{endpoint_mode: dnsrr}}"""
DOCKER = "client/docker -H ssh://root@192.0.2.11"
COMMANDS = {
    "docker": f"{DOCKER} stack deploy -q --detach=false -c eight.yaml docker",
    "ours": "nodeagent deploy demo eight.yaml --name ours",
}


def test_eight_services_beside_dockers_client(owner):
    """The update changes one service. Both commands log in with SSH."""
    services = "".join(f"\n  s{number}:{SERVICE}" for number in range(8))
    text = f"services:{services}\n    environment: [RELEASE=$RELEASE]\n"
    (owner.laptop.home / "eight.yaml").write_text(text)
    (owner.laptop.home / "client").mkdir()
    docker_client.install(owner.laptop.home / "client")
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


def test_eighty_unchanged_services_need_no_more_ssh_commands_than_eight(owner):
    home, seconds, commands = owner.laptop.home, {}, {}
    (home / "counting").mkdir()
    (home / "counting/ssh").write_text(
        f'#!/bin/sh\necho >> {home}/count\nexec {home}/bin/ssh "$@"\n'
    )
    (home / "counting/ssh").chmod(0o755)
    for count in (8, 80):
        services = "".join(f"\n  s{number}:{SERVICE}" for number in range(count))
        (home / "many.yaml").write_text(f"services:{services}\n")
        deploy = "nodeagent deploy demo many.yaml --name many"
        owner.laptop.must(deploy)
        times, counts = [], []
        for _ in range(5):
            (home / "count").write_text("")
            began = time.monotonic()
            said = owner.laptop.must(f"PATH={home}/counting:$PATH {deploy}")
            times.append(time.monotonic() - began)
            counts.append((home / "count").read_text().count("\n"))
            assert said.count(": unchanged") == count
        seconds[count], commands[count] = statistics.median(times), statistics.median(counts)
        print(f"{count} unchanged: {seconds[count]:.1f} s, {counts} SSH commands")
    owner["server1"].sh("docker stack rm many", timeout_s=240)
    print(f"ratio {seconds[80] / seconds[8]:.2f}")
    assert 0 < commands[80] <= commands[8]
