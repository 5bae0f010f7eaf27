"""Native Swarm from prepared machines: by the agents, and by two hand-tuned scripts.

The scripts are what a person could do who knows everything beforehand: start Consul everywhere,
wait for the election, `swarm init` on a chosen server, and join the others at once with the tokens
handed to them. BARE encrypts and authenticates nothing. SECURED has Consul's security as the agents
set it up. All begin at the same state: Engines running, Consul's program in place, options, too.

    forget(machines)
    seconds = agents_s(machines)
    write_script_configs(machines)  # once, while the agents' cluster runs
    forget_agents(machines)
    seconds = script_s(machines, SECURED)
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

from nodeagent.agent.steps.consul import consul_config
from nodeagent.agent.steps.secrets import acl_policies
from nodeagent.core import paths
from nodeagent.spec import spec
from tests.lab.bench.measurements import BARE_SCRIPT, SECURED_SCRIPT
from tests.lab.clusters import cluster
from tests.lab.clusters.cluster import on_all
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

SOCKET = f"unix://{paths.SYSTEM_ENGINE_SOCKET}"  # where older releases run Consul
SCRIPT_DIR = paths.STATE / "script"  # has a directory with Consul's configuration for each script
SCRIPT_UNIT = "script-consul.service"  # enabled only while the machines are a script's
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
systemctl disable --quiet --now {SCRIPT_UNIT} 2>/dev/null || true
rm -rf {paths.CONSUL}/config {paths.CONSUL}/data {paths.CONSUL_TOKENS}
rm -rf {paths.IDENTITY} {paths.NODE_TOKEN} {paths.STATUS} {paths.SWARM_MODE} {paths.REQUEST_SEEN}
"""

# A script runs on all machines at once; $1 is the machine's address. It prints the time at its end.
_START_CONSUL = f"""
case $(hostname) in server*) role=manager;; *) role=worker;; esac
mkdir -p {paths.CONSUL_DATA}
ln -sfn $config {SCRIPT_DIR}/config
systemctl start {SCRIPT_UNIT}
consul() {{
  path=$1; shift
  curl -sf -H "X-Consul-Token: $token" "$@" "http://127.0.0.1:8500/v1/$path"
}}
put() {{ until consul "$1" -X PUT -d "$2"; do sleep 0.02; done; }}
"""
# The management token is refused until Consul's ACL system is ready.
_ADMIT_WORKER = f"""
if [ $role = worker ]; then
  name=$(hostname)
  put acl/policy "$(cat {SCRIPT_DIR}/policy.json)" >/dev/null
  secret=$(cat /proc/sys/kernel/random/uuid)
  put acl/token '{{"SecretID": "'$secret'", "Policies": [{{"Name": "'$name'"}}]}}' >/dev/null
  put agent/token/agent '{{"Token": "'$secret'"}}'
  token=$secret
fi
"""
_FORM_SWARM = f"""
if [ "$1" = {FIRST} ]; then
  until consul status/leader | grep -q :; do sleep 0.02; done
  docker swarm init --advertise-addr "$1" >/dev/null
  put kv/script/manager "$(docker swarm join-token -q manager)" >/dev/null
  put kv/script/worker "$(docker swarm join-token -q worker)" >/dev/null
else
  until join_token=$(consul "kv/script/$role?raw"); do sleep 0.02; done
  docker swarm join --advertise-addr "$1" --token "$join_token" {FIRST}:2377 >/dev/null
fi
date +%s.%N
"""
BARE = f"config=bare token={_START_CONSUL}{_FORM_SWARM}"
SECURED = (
    f"config=secured token=$(cat {SCRIPT_DIR}/token){_START_CONSUL}{_ADMIT_WORKER}{_FORM_SWARM}"
)
SCRIPTS = {SECURED_SCRIPT: SECURED, BARE_SCRIPT: BARE}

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
    on_all(machines, f"{FORGET}\nsystemctl disable --quiet {UNITS}; systemctl enable {SCRIPT_UNIT}")


def script_s(machines: Sequence[Machine], script: str) -> float:
    """Make a cluster by a script; seconds from its start to its end on the slowest machine."""
    began = float(machines[0].sh("date +%s.%N"))
    outputs = on_all(machines, script)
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


def write_script_configs(machines: Sequence[Machine]) -> None:
    """Give the nodes of a ready cluster all that the scripts need; the first is a server."""
    management_token = json.loads(machines[0].read(str(paths.CONSUL_TOKENS)))["token"]
    for machine in machines:
        node = spec.parse(machine.read(str(paths.SPEC)), "node.yaml", spec.Spec)
        _write_bare_config(machine, node)
        _write_secured_config(machine, node)
        machine.write(f"{SCRIPT_DIR}/token", management_token)
        machine.write(
            f"/etc/systemd/system/{SCRIPT_UNIT}",
            f"[Service]\nExecStart={paths.CONSUL_BINARY} agent -config-dir={SCRIPT_DIR}/config/\n"
            "Restart=always\n[Install]\nWantedBy=multi-user.target\n",
        )
    on_all(machines, "systemctl daemon-reload")


def _write_bare_config(machine: Machine, node: spec.Spec) -> None:
    """Write what an agent without security would give Consul."""
    node = replace(node, security="off", consul=replace(node.consul, runtime="unit"))
    config = consul_config.render(spec.NodeSpec(node), machine.address, machine.name)
    machine.write(f"{SCRIPT_DIR}/bare/consul.json", config)


def _write_secured_config(machine: Machine, node: spec.Spec) -> None:
    """Copy what the agent has given Consul, but a worker's own token; write a worker's policy."""
    own, copy = paths.CONSUL_CONFIG.parent, SCRIPT_DIR / "secured"
    machine.sh(f"cp -aT {own} {copy}; sed -i 's#{own}#{copy}#' {copy}/consul.json")
    if node.is_server:
        return
    keys = json.loads(machine.read(f"{copy}/keys.json"))
    del keys["acl"]["tokens"]["agent"]
    machine.write(f"{copy}/keys.json", json.dumps(keys))
    rules = [*acl_policies.node_policy(node, machine.name).rules, ("key", "script/worker", "read")]
    text = "".join(f'{kind} "{name}" {{ policy = "{level}" }}\n' for kind, name, level in rules)
    machine.write(f"{SCRIPT_DIR}/policy.json", json.dumps({"Name": machine.name, "Rules": text}))
