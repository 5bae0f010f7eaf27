"""Native Swarm from prepared machines: by the agents, and by a hand-tuned script, the *floor*.

The floor is what a person could do who knows everything beforehand: start Consul everywhere,
wait for the election, `swarm init` on a chosen server, and join the others at once with the tokens
handed to them; nothing is encrypted or authenticated. Both begin at the same state: Engines
running, Consul's program in place, options, too, and no key, certificate or token but those of the
user-data.

    forget(machines)            # or forget_agents
    seconds = agents_s(machines)
    write_floor_config(machine) # once, for each machine
    forget_agents(machines)
    seconds = floor_s(machines)
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from nodeagent import paths
from nodeagent.spec import spec
from nodeagent.steps.consul import consul_config
from tests.lab import cluster
from tests.lab.cluster import on_all
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import Machine

OFF = "security: off\n"  # the last line of the spec of a node without security
SOCKET = f"unix://{paths.SYSTEM_ENGINE_SOCKET}"  # where older releases run Consul
FLOOR_CONFIG = paths.STATE / "floor" / "consul.json"
FLOOR_UNIT = "floor-consul.service"  # enabled only while the machines are the script's
FIRST = cluster.SERVERS["server1"]

#: Stops a machine's agent and removes what makes it a node, but for the spec and its keys. An
#: Engine whose whole Swarm has left at once may keep its gossip port or its keys (26.1): in the
#: next Swarm it has no overlay network, and takes 5 s to stop.
FORGET = f"""
systemctl stop nodeagent
if docker swarm leave --force >/dev/null 2>&1; then
  systemctl reset-failed docker; systemctl restart docker
fi
docker -H {SOCKET} rm -f consul >/dev/null 2>&1 || true
systemctl disable --quiet --now {paths.CONSUL_UNIT} 2>/dev/null || true
systemctl reset-failed {paths.CONSUL_UNIT} 2>/dev/null || true
systemctl disable --quiet --now {FLOOR_UNIT} 2>/dev/null || true
rm -rf {paths.CONSUL}/config {paths.CONSUL}/data {paths.CONSUL_TOKENS}
rm -rf {paths.IDENTITY} {paths.NODE_TOKEN} {paths.STATUS} {paths.SWARM_MODE} {paths.REQUEST_SEEN}
"""

#: Makes the cluster, run on all machines at once; $1 is the machine's address. Prints the time.
FLOOR = f"""
mkdir -p {paths.CONSUL_DATA}
systemctl start {FLOOR_UNIT}
kv=http://127.0.0.1:8500/v1/kv/floor
if [ "$1" = {FIRST} ]; then
  until [ "$(curl -s http://127.0.0.1:8500/v1/status/leader)" != '""' ] &&
    curl -sf http://127.0.0.1:8500/v1/status/leader >/dev/null; do sleep 0.02; done
  docker swarm init --advertise-addr "$1" >/dev/null
  curl -sf -X PUT -d "$(docker swarm join-token -q worker)" $kv/worker >/dev/null
  curl -sf -X PUT -d "$(docker swarm join-token -q manager)" $kv/manager >/dev/null
else
  case $(hostname) in server*) role=manager;; *) role=worker;; esac
  until token=$(curl -sf "$kv/$role?raw"); do sleep 0.02; done
  docker swarm join --advertise-addr "$1" --token "$token" {FIRST}:2377 >/dev/null
fi
date +%s.%N
"""


#: Waits after a boot until the machine sees the whole cluster of $2 nodes again; prints the time.
IS_BACK = """
is_whole() {
  curl -sf http://127.0.0.1:8500/v1/status/leader | grep -q : &&
    [ "$(docker info -f '{{.Swarm.LocalNodeState}}{{.Swarm.Error}}')" = active ] &&
    case $(hostname) in
      server*) [ "$(docker node ls --format '{{.Status}}' | grep -c Ready)" = "$1" ];;
    esac
}
until is_whole "$2" 2>/dev/null; do sleep 0.1; done
date +%s.%N
"""
UNITS = f"{paths.AGENT_UNIT} {paths.IDENTITY_UNIT}"


def forget(machines: Sequence[Machine]) -> None:
    """Make machines as if they had never been in a cluster. Their agents start at the next boot."""
    on_all(machines, f"{FORGET}\nsystemctl enable --quiet {UNITS}")


def forget_agents(machines: Sequence[Machine]) -> None:
    """The same as `forget`, but their agents do not start at a boot either."""
    on_all(machines, f"{FORGET}\nsystemctl disable --quiet {UNITS}; systemctl enable {FLOOR_UNIT}")


def floor_s(machines: Sequence[Machine]) -> float:
    """Make a cluster by the script; seconds from its start to its end on the slowest machine."""
    began = float(machines[0].sh("date +%s.%N"))
    outputs = on_all(machines, FLOOR)
    return max(float(output.split()[-1]) for output in outputs) - began


def agents_s(machines: Sequence[Machine], timeout_s: float = 180) -> float:
    """Have the agents make a cluster; seconds from their start until the last node is ready."""
    began = float(machines[0].sh("date +%s.%N"))
    on_all(machines, "systemctl start nodeagent")
    return wait_until(lambda: ready_at(machines), timeout_s, "every agent to be ready") - began


def ready_at(machines: Sequence[Machine]) -> float | Waiting:
    """When the last of these nodes became ready, in seconds since the epoch."""
    statuses = [cluster.status(machine) for machine in machines]
    if any(status.get("state") != "ready" for status in statuses):
        return Waiting(json.dumps([status.get("sentence") for status in statuses])[:3000])
    return max(float(status["began"]) + float(status["ready_s"]) for status in statuses)


def spec_text(machine: Machine, security: Literal["on", "off"]) -> str:
    """The text of the machine's spec, with `security: off` or without."""
    text = machine.read(str(paths.SPEC)).removesuffix(OFF)
    return text + OFF if security == "off" else text


def write_floor_config(machine: Machine) -> None:
    """Write the unit of the floor's Consul, and what an agent without security would give it."""
    node = spec.parse(spec_text(machine, "off"), "node.yaml", spec.Spec)
    node = replace(node, consul=replace(node.consul, runtime="unit"))
    machine.write(
        str(FLOOR_CONFIG), consul_config.render(spec.NodeSpec(node), machine.address, machine.name)
    )
    machine.write(
        f"/etc/systemd/system/{FLOOR_UNIT}",
        f"[Service]\nExecStart={paths.CONSUL_BINARY} agent -config-file={FLOOR_CONFIG}\n"
        "Restart=always\n[Install]\nWantedBy=multi-user.target\n",
    )
    machine.sh("systemctl daemon-reload")
