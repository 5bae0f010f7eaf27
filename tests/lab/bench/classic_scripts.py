"""Classic Swarm set up by hand, to measure against: in the quickest order, and in the article's.

The quickest is what a person could do who knows everything beforehand: Consul everywhere, and when
it has a leader, the store into running Engines by SIGHUP, and the Swarm containers, made while
Consul was voting. The article's ("Toward a Production-Ready Docker Swarm Cluster with Consul";
scripts/setup-swarm.sh in dweomer/docker-swarm-consul) restarts the Engine with its store, starts
the Swarm containers, and then, in the same Engine, Consul. It gets what it never had: all machines
at once, not in turn from a laptop, every image in place, names that need no DNS, and no restart of
the Engine at the end.

Both begin and end at the same state: Engines run, with a TCP port and without a store; the primary
says that every node is Healthy, and every Engine has told the others of itself through its store.
Nothing is encrypted or authenticated. They want stock machines of their own, of the flavour
`classic`: on an agent's, the Engine's ports speak TLS.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from nodeagent.agent.steps.consul import consul_config
from nodeagent.core import paths
from nodeagent.spec import spec
from tests.lab.clusters.cluster import PROJECT, on_all, servers_of
from tests.lab.rig import images
from tests.lab.rig.lab import Machine

ENGINE_PORT = 2375
MANAGER_PORT = 4000
SYSTEM_ENGINE = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"
PORT_UNIT = "lab-engine-port.socket"
FLOOR = paths.STATE / "floor"  # the scripts' own directory on each machine

#: A unit that gives the user's Engine a plain TCP port. dockerd would wait for 15 s, to warn, if it
#: opened that by itself (moby cmd/dockerd/daemon.go, loadListeners).
_PORT = """\
[Socket]
ListenStream={address}:{port}
FreeBind=yes
Service=docker.service
"""
_DROP_IN = f"""\
[Service]
Sockets={PORT_UNIT}
"""

#: The spec of a machine, from which its Consul is configured as by an agent.
_SPEC = """\
cluster: floor
role: {role}
servers: {servers}
address: 10.10.0.0/16
join: {join}
datacenter: lab
consul: {{image: {image}}}
security: off
"""

#: Swarm's heartbeats in the quickest order: short ones, so that it soon sees what has changed.
_BEATS = """
manage_beat="--heartbeat=10s --replication-ttl=20s" join_beat="--heartbeat=10s --ttl=20s"
"""
#: Those of docker-machine (libmachine/provision/configure_swarm.go): Swarm's own, of a minute.
_NO_BEATS = """
manage_beat="" join_beat=""
"""

#: The beginning of most scripts below. $1 is the machine's address, $2 the number of nodes.
_WORDS = f"""
address=$1 nodes=$2
sys="{SYSTEM_ENGINE}"
consul_words="--name consul --network host --restart always --entrypoint consul
  -v {FLOOR}/consul.json:/consul/config/consul.json:ro -v {FLOOR}/data:/consul/data
  {images.CONSUL_IMAGE} agent -config-file=/consul/config/consul.json"
swarm_words="--network host --restart always {images.SWARM_IMAGE}"
manage_words="--name swarm-manager $swarm_words manage --replication $manage_beat
  --advertise=$address:{MANAGER_PORT} --host=tcp://$address:{MANAGER_PORT}
  consul://127.0.0.1:8500"
join_words="--name swarm-join $swarm_words join $join_beat
  --advertise=$address:{ENGINE_PORT} consul://127.0.0.1:8500"
store() {{
  jq --arg at "$address:{ENGINE_PORT}" '.["cluster-advertise"] = $at |
    .["cluster-store"] = "consul://127.0.0.1:8500"' {paths.DAEMON_JSON} >{FLOOR}/daemon.json
  cp {FLOOR}/daemon.json {paths.DAEMON_JSON}
}}
healthy() {{
  leader=$(curl -sf http://127.0.0.1:8500/v1/kv/docker/swarm/leader?raw) &&
    [ "$(curl -s "http://$leader/info" | grep -o '"Healthy"' | wc -l)" = "$nodes" ] &&
    [ "$(curl -s http://127.0.0.1:8500/v1/kv/docker/nodes/?keys | jq length)" = "$nodes" ]
}}
"""

#: Removes the cluster that one of the next two scripts has made.
_RESET = f"""
for engine in "{SYSTEM_ENGINE}" docker; do
  $engine rm -fv swarm-manager swarm-join consul >/dev/null 2>&1 || true
done
rm -rf {FLOOR}/data
jq 'del(.["cluster-store"], .["cluster-advertise"])' {paths.DAEMON_JSON} >{FLOOR}/daemon.json
if ! cmp -s {FLOOR}/daemon.json {paths.DAEMON_JSON}; then
  cp {FLOOR}/daemon.json {paths.DAEMON_JSON}
  systemctl reset-failed docker  # systemd counts its starts
  systemctl restart docker
fi
docker network prune -f >/dev/null
"""

#: Makes a cluster in the quickest order; prints the time at its end.
_FLOOR = f"""
{_BEATS}{_WORDS}
$sys run -d $consul_words >/dev/null
$sys create $manage_words >/dev/null
$sys create $join_words >/dev/null
until [ -n "$(curl -sf http://127.0.0.1:8500/v1/status/leader | tr -d '"')" ]; do sleep 0.02; done
store
kill -HUP "$(cat /run/docker.pid)"
$sys start swarm-manager swarm-join >/dev/null
until healthy; do sleep 0.05; done
date +%s.%N
"""

#: Makes a cluster in the article's order; prints the time at its end.
_ARTICLE = f"""
{_WORDS}
store
systemctl restart docker
docker run -d $manage_words >/dev/null
docker run -d $join_words >/dev/null
docker run -d $consul_words >/dev/null
until healthy; do sleep 0.05; done
date +%s.%N
"""

#: Makes an agent's machine as from an image: with the program, its units, both images and the
#: options that are the same on every node, and without any key, token, certificate, port or store.
#: Its Engine is started by the agent.
_PREPARED = f"""
docker network prune -f >/dev/null 2>&1 || true
systemctl stop nodeagent  # by itself: what it starts at this moment would cancel the next line
systemctl stop docker.service docker.socket {paths.ENGINE_PORT_UNIT}
{SYSTEM_ENGINE} rm -f consul swarm-manager swarm-join >/dev/null 2>&1 || true
systemctl disable docker.service docker.socket {paths.ENGINE_PORT_UNIT} 2>/dev/null
rm -rf {paths.CONSUL} {paths.IDENTITY} {paths.NODE_TOKEN} {paths.STATUS} {paths.SWARM_MODE}
rm -rf {paths.ENGINE_TLS} {paths.ENGINE_ENVIRONMENT} {paths.ENGINE_DROP_IN}
rm -rf {paths.CLUSTER_STORE_READY}
rm -rf {paths.ENGINE_PORT_SOCKET} {paths.ENGINE_REQUEST} {paths.ENGINE_SIGNED} {paths.ENGINE_RECORD}
systemctl daemon-reload
jq 'del(.["cluster-store"], .["cluster-advertise"], .tlsverify, .tlscacert, .tlscert, .tlskey)' \\
  {paths.DAEMON_JSON} >/run/daemon.json
cp /run/daemon.json {paths.DAEMON_JSON}
journalctl --rotate -q; journalctl --vacuum-time=1us -q
"""

#: Waits after a boot until the cluster of $2 nodes is whole again; prints the time.
IS_BACK = f"""
{_NO_BEATS}{_WORDS}
until healthy 2>/dev/null; do sleep 0.1; done
date +%s.%N
"""


def forget(machines: Sequence[Machine]) -> None:
    """Make agents' machines as from an image that was in no cluster; their agents do not run."""
    on_all(machines, _PREPARED)


def prepare(machines: Sequence[Machine]) -> None:
    """Prepare machines of the flavour `classic` for the scripts: System Engine, port, both images.

    They may have been agents' machines, and are not any more.
    """
    forget(machines)
    servers = servers_of({machine.name: machine.address for machine in machines})
    unit = (PROJECT / "systemd" / paths.SYSTEM_ENGINE_UNIT).read_text("utf-8")
    for machine in machines:
        role = "server" if machine.address in servers else "worker"
        text = _SPEC.format(
            role=role, servers=len(servers), join=json.dumps(servers), image=images.CONSUL_IMAGE
        )
        node = spec.parse(text, "node.yaml", spec.Spec)
        machine.write(
            f"{FLOOR}/consul.json",
            consul_config.render(spec.NodeSpec(node), machine.address, machine.name),
        )
        machine.write(f"{paths.UNITS}/{paths.SYSTEM_ENGINE_UNIT}", unit)
        port = _PORT.format(address=machine.address, port=ENGINE_PORT)
        machine.write(f"{paths.UNITS}/{PORT_UNIT}", port)
        machine.write(f"{paths.UNITS}/docker.service.d/lab-engine-port.conf", _DROP_IN)
        machine.write(str(paths.DAEMON_JSON), "{}\n")
    archives = [images.consul_archive(), images.swarm_archive()]
    urls = " ".join(machines[0].lab.serve(archive) for archive in archives)
    script = f"""
    systemctl disable {paths.AGENT_UNIT} {paths.IDENTITY_UNIT} 2>/dev/null || true
    systemctl daemon-reload
    systemctl stop docker
    systemctl enable docker {paths.SYSTEM_ENGINE_UNIT} 2>/dev/null
    systemctl start {PORT_UNIT} docker {paths.SYSTEM_ENGINE_UNIT}
    for url in {urls}; do
      curl -sf -o {FLOOR}/image.tar $url
      for engine in "{SYSTEM_ENGINE}" docker; do $engine load -q -i {FLOOR}/image.tar; done
    done
    rm {FLOOR}/image.tar
    """
    on_all(machines, script)


def reset(machines: Sequence[Machine]) -> None:
    """Remove their cluster: no containers, no data, Engines without a store."""
    on_all(machines, _RESET)


def _seconds(machines: Sequence[Machine], script: str, nodes: int = 0) -> float:
    """Run a script that prints the time at its end; how long the slowest machine took."""
    began = float(machines[0].sh("date +%s.%N"))
    outputs = on_all(machines, script, nodes)
    return max(float(output.split()[-1]) for output in outputs) - began


def floor_s(machines: Sequence[Machine], nodes: int = 0) -> float:
    """Make a cluster in the quickest order; seconds until it has all its nodes.

    `nodes` is their number, and else that of these machines.
    """
    return _seconds(machines, _FLOOR, nodes)


def article_s(
    machines: Sequence[Machine], nodes: int = 0, *, quick_heartbeats: bool = False
) -> float:
    """Make a cluster in the article's order; seconds until it has all its nodes.

    The article's Swarm waits for a minute after each failure to reach Consul. With
    `quick_heartbeats` it waits as in the quickest order, so that only the order makes a difference.
    """
    return _seconds(machines, (_BEATS if quick_heartbeats else _NO_BEATS) + _ARTICLE, nodes)
