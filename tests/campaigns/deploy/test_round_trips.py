"""More services need no more round trips."""

from __future__ import annotations

import statistics

from tests.lab.clusters import cluster

SERVICE = f"""
    image: {cluster.BOX_IMAGE}
    command: sleep 1d
    stop_signal: KILL
    deploy: {{endpoint_mode: dnsrr}}"""


def test_eighty_unchanged_services_need_no_more_ssh_commands_than_eight(owner):
    home, commands = owner.laptop.home, {}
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
        counts = []
        for _ in range(5):
            (home / "count").write_text("")
            said = owner.laptop.must(f"PATH={home}/counting:$PATH {deploy}")
            counts.append((home / "count").read_text().count("\n"))
            assert "No service changes." in said
        commands[count] = statistics.median(counts)
    owner["server1"].sh("docker stack rm many", timeout_s=240)
    assert 0 < commands[80] <= commands[8]
