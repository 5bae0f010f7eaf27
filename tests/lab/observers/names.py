"""Resolves names of the cluster and of the world outside, on a machine and in its containers."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from nodeagent.agent.steps import dns
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab, Machine

SERVER = cluster.PAIR["server1"]
CONSUL, WRONG = "consul.service.consul", "nobody.service.consul"
OUTSIDE, OUTSIDE_ADDRESS, OUTSIDE_WRONG = "outside.example", "203.0.113.80", "nobody.example"

# Networks of containers, with their drivers; "" is the default bridge.
NETWORKS = {"bridge": "", "named-bridge": "bridge", "named-overlay": "overlay --attachable"}
ORIGINS = ("host", *NETWORKS)

# glibc's resolver, which programs use: busybox has none, and its nslookup asks one server at most.
# The error for "no such name" (-2) is not the one for "nobody answers" (-3).
ASK = """
import json, socket, sys, time
heard = {}
for name in sys.argv[1:]:
    began = time.monotonic()
    try:
        if name[0].isdigit():
            said = socket.gethostbyaddr(name)[0]
        else:
            found = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
            said = sorted(each[4][0] for each in found)
    except socket.herror:
        said = "no name"
    except socket.gaierror as error:
        said = {socket.EAI_NONAME: "no such name", socket.EAI_AGAIN: "no answer"}[error.errno]
    heard[name] = (said, time.monotonic() - began)
print(json.dumps(heard))
"""
KNOWN: Mapping[str, object] = {
    CONSUL: [SERVER],
    WRONG: "no such name",
    OUTSIDE: [OUTSIDE_ADDRESS],
    OUTSIDE_WRONG: "no such name",
    OUTSIDE_ADDRESS: OUTSIDE,
}

# What the owner had: bytes that a careless rewriting would lose, and an order that matters.
OWNERS = f"# the owner's\r\n\nsearch example\nnameserver {GATEWAY}\noptions timeout:2 \n# no end"


@dataclass(frozen=True)
class Heard:
    """What the host or a container was told, and how long the slowest answer took."""

    said: Mapping[str, object]
    slowest_s: float


def words_in(origin: str) -> str:
    """What puts a command of the machine's into a container's network, with its resolv.conf."""
    if origin == "host":
        return ""
    look = f"docker inspect -f '{{{{.State.Pid}}}} {{{{.ResolvConfPath}}}}' box-{origin}"
    return (
        f"set -- $({look}); "
        'nsenter --net=/proc/$1/ns/net unshare --mount sh -c "mount --bind $2 /etc/resolv.conf; '
    )


def wait_running(machine: Machine, container: str) -> None:
    """An Engine of 20.10 waits for a classic Swarm's networks before it starts what is in them."""

    def runs() -> bool | Waiting:
        said = machine.run("docker", "inspect", "-f", "{{.State.Status}}", container).stdout
        return said == "running\n" or Waiting(said)

    wait_until(runs, 90, f"{container} to run")


def run_in(machine: Machine, origin: str, *command: str) -> str:
    before = words_in(origin)
    words = shlex.join(command)
    if before:
        wait_running(machine, f"box-{origin}")
        escaped = words.replace("\\", "\\\\").replace('"', '\\"').replace("$", "\\$")
        return machine.sh(f'{before}{escaped}"', timeout_s=60)
    return machine.sh(words, timeout_s=60)


def ask(machine: Machine, origin: str, *names: str) -> Heard:
    said = json.loads(run_in(machine, origin, "python3", "-I", "-c", ASK, *names))
    return Heard(
        {name: what for name, (what, _) in said.items()}, max(took for _, took in said.values())
    )


def srv(machine: Machine, origin: str) -> str:
    return run_in(machine, origin, "dig", "+short", "+tries=1", "SRV", CONSUL)


def start_containers(machine: Machine) -> None:
    for network in NETWORKS:
        run = ("docker", "run", "-d", "--restart", "always", "--name", f"box-{network}")
        machine.run("docker", "rm", "-f", f"box-{network}", check=False)
        machine.run(*run, "--network", network, cluster.BOX_IMAGE, "sleep", "100000")


def assert_all_resolve(machine: Machine) -> None:
    heard = {origin: ask(machine, origin, *KNOWN) for origin in ORIGINS}
    wrong = [f"{origin}: {each}" for origin, each in heard.items() if each.said != KNOWN]
    assert not wrong, "\n".join(wrong)
    records = {origin: srv(machine, origin) for origin in ORIGINS}
    wanted = "1 1 8300 server1.node.lab.consul."
    assert records == dict.fromkeys(ORIGINS, wanted)
    for network in NETWORKS:  # and with a program of the container's own
        said = machine.run("docker", "exec", f"box-{network}", "nslookup", CONSUL, check=False)
        assert f"Address: {SERVER}" in said.stdout, said
    slowest = {origin: f"{each.slowest_s * 1000:.0f} ms" for origin, each in heard.items()}
    print(f"slowest answer on {machine.name}: {slowest}")


def assert_outside_resolves_without_consul(machine: Machine) -> None:
    machine.run("systemctl", "stop", "nodeagent")
    try:
        machine.run("systemctl", "stop", paths.CONSUL_UNIT, timeout_s=60)
        for origin in ORIGINS:
            heard = ask(machine, origin, OUTSIDE, OUTSIDE_WRONG)
            assert heard.said == {OUTSIDE: [OUTSIDE_ADDRESS], OUTSIDE_WRONG: "no such name"}, origin
            assert heard.slowest_s < 1, origin
            assert CONSUL not in {
                name for name, said in ask(machine, origin, CONSUL).said.items() if said == [SERVER]
            }, "Consul is down, or so it was intended"
    finally:
        machine.run("systemctl", "start", "nodeagent")
    cluster.wait_ready([machine])


def assert_a_removed_interface_comes_back(machine: Machine) -> None:
    machine.run("ip", "link", "delete", dns.INTERFACE)
    machine.run("systemctl", "restart", "nodeagent")
    cluster.wait_ready([machine])
    assert_all_resolve(machine)


def dns_message(machine: Machine) -> str:
    return str(cluster.status(machine)["steps"]["dns"]["sentence"])


# A stranger's question, put to the machine's link by hand: no router would bring it there.
STRANGER = """
import sys, dns.exception, dns.message, dns.query
for ask in (dns.query.udp, dns.query.tcp):
    try:
        ask(dns.message.make_query(sys.argv[1], "A"), sys.argv[2], timeout=1)
        print("an answer")
    except dns.exception.Timeout:
        print("nothing")
"""


def stranger_hears(lab: Lab, machine: Machine) -> list[str]:
    route = (f"{dns.ADDRESS}/32", "via", machine.address, "dev", BRIDGE, "onlink")
    lab.run("ip", "route", "replace", *route)
    try:
        return lab.run(sys.executable, "-c", STRANGER, CONSUL, dns.ADDRESS).stdout.splitlines()
    finally:
        lab.run("ip", "route", "delete", *route)


def assert_strangers_hear_nothing(lab: Lab, machine: Machine) -> None:
    assert stranger_hears(lab, machine) == ["nothing"] * 2
    rule = f"pref {dns.RULE_PRIORITY} from {dns.ADDRESS} to 10.10.0.0/16 prohibit"
    machine.run("systemctl", "stop", "nodeagent")
    try:
        machine.sh(f"ip rule delete {rule}")
        assert stranger_hears(lab, machine) == ["an answer"] * 2, "it is the rule that does it"
    finally:
        machine.run("systemctl", "start", "nodeagent")
    cluster.wait_ready([machine])
    assert stranger_hears(lab, machine) == ["nothing"] * 2


def do_without_resolved(machine: Machine) -> None:
    """Mask systemd-resolved, and give the machine a resolv.conf of its owner's."""
    machine.run("systemctl", "stop", "nodeagent")
    machine.run("systemctl", "mask", "--now", "systemd-resolved")
    machine.run("rm", "/etc/resolv.conf")
    machine.write("/etc/resolv.conf", OWNERS, 0o640)
    machine.run("chown", "0:33", "/etc/resolv.conf")
    machine.run("systemctl", "start", "nodeagent")

    def through_consul() -> bool | Waiting:
        said = cluster.status(machine).get("steps", {}).get("dns", {}).get("sentence", "")
        return "through Consul" in said or Waiting(said)

    wait_until(through_consul, 60, "Consul to answer names")
    cluster.wait_ready([machine])
    start_containers(machine)
