"""Consul's configuration on a node, and the container that it runs in.

`render` is what a fresh node gets. `render_for` is what this node is to have: it keeps a difference
that is not worth a restart of a running Consul. Keys, tokens and recursors stand in files of their
own beside it, which Consul reads again on a reload.

One text has to suit every Consul since 1.8, and a Consul refuses to start over a key that it does
not know.
"""

from __future__ import annotations

import hashlib
import ipaddress
import json
import re
from pathlib import Path
from typing import Any

from nodeagent import paths
from nodeagent.machine import json_text
from nodeagent.machine.model import Container
from nodeagent.spec.spec import NodeSpec, server_names
from nodeagent.spec.value_types import AUTO_JOIN
from nodeagent.steps.consul import consul_versions
from nodeagent.steps.consul.consul_state import ConsulState
from nodeagent.steps.node import dns

CONTAINER = "consul"
CONTAINER_CONFIG = "/consul/config"  # where the container sees its configuration
SYSTEM_DOCKER = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"  # for commands that people copy

# How often Consul tries to join others, and how often where it asks a cloud for them.
# DigitalOcean answers 250 requests a minute and 5,000 an hour for each token, and each of a
# cluster's new machines asks (https://docs.digitalocean.com/reference/api/).
JOIN_INTERVAL = "500ms"
CLOUD_INTERVAL = "15s"

# 1.21.5 refuses keys with a colon, as classic Swarm and its Engines have them; 1.22 does not.
_ALLOWS_COLONS = "disable_http_unprintable_char_filter"
# What a Consul reads when its cluster begins, and never again.
_FOR_THE_BEGINNING = ("bootstrap_expect", "autopilot")


def render(spec: NodeSpec, address: str, hostname: str, *, answers_names: bool = False) -> str:
    """Return Consul's configuration, with keys that 1.8 and current versions both accept.

    A server never lists itself in `retry_join`: a join to itself would count as success, and the
    others would not be tried again. Names are resolved and joined by the quorum step.
    """
    in_container = spec.consul.runtime == "container"
    others = [entry for entry in spec.join if entry != address]
    config: dict[str, Any] = {
        "datacenter": spec.datacenter,
        "domain": spec.domain,
        "node_name": hostname,
        "server": spec.is_server,
        "bind_addr": address,
        "advertise_addr": address,
        "client_addr": "127.0.0.1",
        "ports": _ports(spec),
        "data_dir": "/consul/data" if in_container else str(paths.CONSUL_DATA),
        "retry_join": [entry for entry in others if not is_name(entry)],
        "retry_interval": CLOUD_INTERVAL if asks_cloud(spec) else JOIN_INTERVAL,
        # A reboot is not a departure.
        "leave_on_terminate": False,
        "skip_leave_on_interrupt": True,
        # Production timing: https://developer.hashicorp.com/consul/docs/install/performance
        "performance": {"raft_multiplier": 1},
        "dns_config": {"enable_additional_node_meta_txt": False},
        "disable_update_check": True,
    }
    if answers_names:
        # Without recursors: it refuses other names, and who asked goes on to the next server.
        config["addresses"] = {"dns": dns.ADDRESS}
        config["ports"]["dns"] = dns.PORT
    if spec.is_server:
        config["bootstrap_expect"] = spec.servers
        # A dead server keeps its vote until another takes its place: two of three would otherwise
        # soon be two of two. Later changes come by the step `members`: no restart is for these two.
        config["autopilot"] = {"min_quorum": spec.servers}
    if spec.is_secured:
        config |= _security(config_directory(spec))
    if consul_versions.requested(spec.consul) == (1, 21) and spec.swarm.mode != "native":
        config[_ALLOWS_COLONS] = True
    return as_json(config)


def _ports(spec: NodeSpec) -> dict[str, int]:
    ports = {"serf_wan": -1}  # one datacenter; a port that nobody needs
    if not paths.CONSUL_OFFSET:
        return ports
    ports |= {
        "server": paths.CONSUL_RPC_PORT,
        "serf_lan": paths.CONSUL_GOSSIP_PORT,
        "http": paths.CONSUL_HTTP_PORT,
        "dns": paths.CONSUL_DNS_PORT,
    }
    if spec.is_server and (consul_versions.requested(spec.consul) or (1, 14)) >= (1, 14):
        ports["grpc_tls"] = paths.CONSUL_GRPC_TLS_PORT
    return ports


def _security(directory: str) -> dict[str, Any]:
    """Return what keeps out whoever is no member, and gives a member what its token allows.

    The names are those of 1.8, which newer versions map to their own. Keys and tokens stand in
    keys.json beside it. There is no second CA, Connect's, to have certificates from
    (docs/decisions/0007).
    """
    return {
        "verify_incoming": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "ca_file": f"{directory}/{paths.CONSUL_AUTHORITIES.name}",
        "cert_file": f"{directory}/{paths.CONSUL_CERTIFICATE.name}",
        "key_file": f"{directory}/{paths.CONSUL_CERTIFICATE.name}",
        "connect": {"enabled": False},
        # An outage of the servers is not one of what they had allowed before.
        "acl": {"enabled": True, "default_policy": "deny", "down_policy": "extend-cache"},
    }


def render_for(spec: NodeSpec, state: ConsulState) -> str:
    """Return the configuration for this node.

    That is the one which is there, where the difference is no reason to restart a running Consul.
    """
    current = _render_beside(spec, state)
    if state.config in (None, current):
        return current
    allowing_colons = as_json({**json_text.parse(current), _ALLOWS_COLONS: True})
    if state.config == allowing_colons:  # an upgrade needs it no more
        return allowing_colons
    older = _as_older_releases(current)
    if state.config != older or _refuses_colons(state):
        return current
    return older if _runs_with(spec, state, older) else current


def _runs_with(spec: NodeSpec, state: ConsulState, config: str) -> bool:
    """Whether a Consul runs here that an older release has started with this configuration."""
    if spec.consul.runtime == "binary":
        return state.unit.is_active
    if state.container is None:
        return False
    older = container(spec, config, answers_names=state.answers_names, has_tmp=False)
    return state.container.definition == older.definition


def _render_beside(spec: NodeSpec, state: ConsulState) -> str:
    """Return the configuration, with what a cluster that has begun began with.

    Another number of servers in the spec would otherwise restart every server's Consul, for keys
    that it does not read any more.
    """
    text = render(spec, state.address, state.hostname, answers_names=state.answers_names)
    try:
        present = json_text.parse(state.config or "")
        began_with = {name: present[name] for name in _FOR_THE_BEGINNING if name in present}
    except (ValueError, TypeError):
        return text
    has_begun = state.is_formed or began_with.get("bootstrap_expect") == spec.servers
    if not (spec.is_server and has_begun):
        return text
    config: dict[str, Any] = {}
    for name, value in json_text.parse(text).items():
        if name in began_with:
            config[name] = began_with[name]
        elif name not in _FOR_THE_BEGINNING:
            config[name] = value
    return as_json(config)


def _as_older_releases(text: str) -> str:
    """Return what releases up to 0.1.0 write, with which a Consul may run."""
    config = json_text.parse(text)
    config.pop(_ALLOWS_COLONS, None)
    config["retry_interval"] = JOIN_INTERVAL
    return as_json(config)


def _refuses_colons(state: ConsulState) -> bool:
    """Whether a classic Swarm cannot work with this Consul as older releases configure it."""
    if state.agent is None or not state.is_classic:
        return False
    patch = re.match(r"1\.21\.(\d+)", state.agent.version)
    return patch is not None and int(patch[1]) >= 5


def recursors(state: ConsulState, version: str) -> str | None:
    """Return the file with the servers that Consul asks for other names; None for no file.

    Without it, Consul refuses other names, and who asked goes on to the next server. It does not
    refuse the names of addresses, which therefore need it.
    """
    answers_itself = consul_versions.is_at_least(version, consul_versions.ANSWERS_FOR_ADDRESSES)
    if not state.answers_names or not state.forwarders or not answers_itself:
        return None
    return as_json({"recursors": list(state.forwarders)})


def container(
    spec: NodeSpec, config: str, *, answers_names: bool = False, has_tmp: bool = True
) -> Container:
    """Return how Consul's container is made.

    It sees the host's network and its own directories. In `/tmp` it makes the snapshots that it is
    asked for; containers of older releases have none.
    """
    binds = [
        f"{paths.CONSUL_CONFIG.parent}:{CONTAINER_CONFIG}:ro",
        f"{paths.CONSUL_DATA}:/consul/data",
    ]
    if has_tmp:
        binds.append(f"{paths.CONSUL}/tmp:/tmp")
    config_digest = hashlib.sha256(config.encode())
    return Container(
        name=CONTAINER,
        image=spec.consul.image,
        entrypoint=("consul",),
        command=("agent", f"-config-dir={CONTAINER_CONFIG}"),
        binds=tuple(binds),
        config_sha256=config_digest.hexdigest(),
        capabilities=("NET_BIND_SERVICE",) if answers_names else (),  # for port 53
    )


def config_directory(spec: NodeSpec) -> str:
    """Return where Consul finds its configuration, as it sees it."""
    in_container = spec.consul.runtime == "container"
    return CONTAINER_CONFIG if in_container else str(paths.CONSUL_CONFIG.parent)


def archive_path(spec: NodeSpec) -> Path:
    """Return where the archive with Consul's image or program lies, once its digest is checked."""
    return paths.IMAGES / (spec.consul.sha256 or "none")


def asks_cloud(spec: NodeSpec) -> bool:
    """Whether Consul is to find servers in a cloud's list of machines."""
    return len(server_names(spec.join)) < len(spec.join)


def is_name(entry: str) -> bool:
    """Whether an entry of `join` is a DNS name: neither an address nor a cloud auto-join string."""
    if entry.startswith(AUTO_JOIN):
        return False
    try:
        ipaddress.ip_address(entry)
    except ValueError:
        return True
    return False


def as_json(config: dict[str, Any]) -> str:
    return json.dumps(config, indent=2) + "\n"
