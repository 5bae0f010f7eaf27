"""Renders Consul's configuration for a node, and defines the container that it runs in.

`render` returns the configuration for a new node. `render_for_node` returns the configuration for
this node, and tolerates differences that are not worth a restart of a running Consul. Keys, tokens
and recursors are in separate files in the same directory, which Consul reads again on a reload.

Consul refuses to start if there is a key that it does not know. The names here are those of 1.8,
and `_config_for_version` renames them for later versions.
"""

from __future__ import annotations

import hashlib
import ipaddress
import json
import re
from dataclasses import field
from pathlib import Path
from typing import Any

from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    RemoveFile,
    RestartContainer,
    RestartUnit,
    WriteFile,
)
from nodeagent.agent.converge.markers import GracePeriod, PendingReload
from nodeagent.agent.converge.plan import Plan, block, change
from nodeagent.agent.steps import dns
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ConsulSelf, Container, ContainerState, Member, Unit
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared import consul_version
from nodeagent.shared.fixes import in_words
from nodeagent.spec.keys import AUTO_JOIN, server_names
from nodeagent.spec.spec import NodeSpec, Spec

CONTAINER = "consul"
CONTAINER_CONFIG = "/consul/config"  # where the container sees its configuration
# For commands that people copy.
SYSTEM_DOCKER_COMMAND = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"
# This many restarts by the System Engine count as a crash loop; a single one may be an accident.
CRASH_LOOP_RESTARTS = 3

# Consul's `retry_interval`, without and with cloud auto-join. DigitalOcean allows 250 requests a
# minute and 5,000 an hour for each token, and every new machine of a cluster sends them
# (https://docs.digitalocean.com/reference/api/).
JOIN_INTERVAL = "500ms"
CLOUD_JOIN_INTERVAL = "15s"

# Consul 1.21.5 rejects KV keys with a colon, which classic Swarm and its Engines use. 1.22 does
# not.
_ALLOW_COLONS_KEY = "disable_http_unprintable_char_filter"
# Consul reads these keys when its cluster is bootstrapped, and never again.
_BOOTSTRAP_KEYS = ("bootstrap_expect", "autopilot")

# This version closes a pooled RPC stream that is idle for `rpc_handshake_timeout`, 5 s by default.
# The next write on that stream then fails with EOF (agent/consul/rpc.go, `handleConsulConn`).
_CLOSES_IDLE_STREAMS = "2.0.4"

# https://developer.hashicorp.com/consul/docs/reference/agent/configuration-file/acl
_TOKENS_RENAMED_IN = (1, 11)
_TOKEN_NAMES = {"agent_master": "agent_recovery", "master": "initial_management"}
# https://developer.hashicorp.com/consul/docs/reference/agent/configuration-file/tls
_TLS_MOVED_IN = (1, 12)
_TLS_SECTIONS = {
    "verify_incoming": "defaults",
    "verify_outgoing": "defaults",
    "verify_server_hostname": "internal_rpc",
    "ca_file": "defaults",
    "cert_file": "defaults",
    "key_file": "defaults",
}

# With less free disk space Consul keeps running, but soon stores none of the cluster's writes, and
# reports that only in its log. Since 1.20 a server allocates this much for each segment of its Raft
# log (hashicorp/raft-wal, DefaultSegmentSize).
MIN_FREE_BYTES = 1 << 26

# For these clouds, auto-join gets the credentials, the region or the project from the metadata
# service (hashicorp/go-discover, the folders below `provider`).
CLOUDS_NEEDING_METADATA = ("aws", "azure", "gce", "os")
# Lets Consul reach the metadata service: see `update_drop_in`.
DROP_IN = """\
# Written by nodeagent: Consul needs the metadata service here, for the list of servers or for DNS.
[Service]
IPAddressDeny=
"""


@frozen_dataclass
class MetadataAccessState:
    """The drop-in, and whether this machine needs it for DNS."""

    is_dns_server: bool = False  # resolv.conf lists the metadata service's address
    drop_in: str | None = None
    daemon_reload: PendingReload = PendingReload(paths.CONSUL_DROP_IN_PENDING)


@frozen_dataclass
class ConsulState:
    """Consul's files, the unit or container that runs it, and what it reports about itself.

    The step `consul` observes it. It is defined here because the configuration is rendered from it.
    """

    address: str  # this node's cluster address
    hostname: str
    agent: ConsulSelf | None  # None while Consul does not answer
    config: str | None = field(repr=False)  # the present text of consul.json
    unit: Unit  # the System Engine's, or Consul's own where systemd runs it
    has_spec_archive: bool  # the archive with the digest consul.sha256 is on this disk
    journal: tuple[str, ...] = ()  # the unit's last lines, if it has failed
    image_archive: Path | None = None  # specified in the spec, or pulled by this node
    is_archive_recorded: bool = True  # if not, it would be left behind when the image changes
    members: tuple[Member, ...] = ()  # read only on a server that is to be upgraded
    free_bytes: int = MIN_FREE_BYTES

    # Where the System Engine runs Consul
    system_engine_answers: bool = False
    has_image: bool = False
    container: ContainerState | None = None
    stays_in_system_engine: bool = True  # Consul belongs there, also after the next boot
    is_leaving_system_engine: bool = False  # the move at the next boot is prepared, or has failed
    has_conflicting_unit: bool = False  # Consul's own unit is active, too

    # Where systemd runs Consul
    binary_source: str | None = None  # the image or archive from which the binary was installed
    binary_version: str = ""  # determines the key names
    keys: str = field(default="", repr=False)  # the text of keys.json
    invocation_to_restart: str | None = None  # of the unit; it has an older binary or configuration
    system_engine_drop_in: str | None = None
    metadata: MetadataAccessState = MetadataAccessState()

    # DNS
    serves_dns: bool = False  # Consul itself listens on dns.ADDRESS
    forwarders: tuple[str, ...] = ()  # if so, the machine's DNS servers for other names
    recursors: str | None = None  # the present text of recursors.json, which lists them

    # The configuration
    reload: PendingReload = PendingReload(paths.CONSUL_RELOAD_PENDING)
    needs_no_join: bool = False  # only `retry_join` is outdated, and Consul has a leader without it
    has_joined_swarm: bool = False  # so the cluster's Consul has been bootstrapped
    validation_error: str | None = None  # of the new configuration; "": valid; None: not validated

    # Faults
    hang: str = ""  # what hangs, as consul.py names it; "" for none
    hang_grace: GracePeriod = GracePeriod(paths.CONSUL_HUNG)
    was_down_too_long: bool = False  # according to Consul's own server_metadata.json


# -- Rendering


def render(
    spec: NodeSpec, address: str, hostname: str, *, serves_dns: bool = False, version: str = ""
) -> str:
    """Return Consul's configuration, with the key names of this version.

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
        "ports": _port_settings(spec),
        "data_dir": "/consul/data" if in_container else str(paths.CONSUL_DATA),
        "retry_join": [entry for entry in others if not is_dns_name(entry)],
        "retry_interval": CLOUD_JOIN_INTERVAL if uses_cloud_auto_join(spec) else JOIN_INTERVAL,
        # A reboot is not a departure.
        "leave_on_terminate": False,
        "skip_leave_on_interrupt": True,
        # Production timing: https://developer.hashicorp.com/consul/docs/install/performance
        "performance": {"raft_multiplier": 1},
        "dns_config": {"enable_additional_node_meta_txt": False},
        "disable_update_check": True,
    }
    if serves_dns:
        # Without recursors Consul refuses other names, and the client tries its next DNS server.
        config["addresses"] = {"dns": dns.ADDRESS}
        config["ports"]["dns"] = dns.PORT
    if spec.is_server:
        config["bootstrap_expect"] = spec.servers
        # A dead server keeps its vote until it is replaced; otherwise two of three would soon be
        # two of two. The step `members` makes later changes, so these two keys never cause a
        # restart.
        config["autopilot"] = {"min_quorum": spec.servers}
    if spec.is_secured:
        config |= _security_settings(config_directory(spec))
    if spec.is_server and version == _CLOSES_IDLE_STREAMS:
        config["limits"] = {"rpc_handshake_timeout": "24h"}
    requested = consul_version.requested_version(spec.consul)
    if requested == (1, 21) and spec.swarm.mode != "native":
        config[_ALLOW_COLONS_KEY] = True
    return as_json(_config_for_version(config, version))


def _port_settings(spec: NodeSpec) -> dict[str, int]:
    """Return the `ports` section, which applies the spec's `consul.port_offset`."""
    ports = {"serf_wan": -1}  # with one datacenter, the WAN port is not needed
    if not port_numbers.CONSUL_OFFSET:
        return ports
    ports |= {
        "server": port_numbers.CONSUL_RPC_PORT,
        "serf_lan": port_numbers.CONSUL_GOSSIP_PORT,
        "http": port_numbers.CONSUL_HTTP_PORT,
        "dns": port_numbers.CONSUL_DNS_PORT,
    }
    version = consul_version.requested_version(spec.consul)
    if spec.is_server and (not version or version >= (1, 14)):
        ports["grpc_tls"] = port_numbers.CONSUL_GRPC_TLS_PORT
    return ports


def _security_settings(directory: str) -> dict[str, Any]:
    """Return the TLS and ACL settings, which keep non-members out and limit members by token.

    Keys and tokens are in keys.json. Connect is off, so there is no second CA that could issue
    certificates (docs/decisions.md#workers-certificates).
    """
    return {
        "verify_incoming": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "ca_file": f"{directory}/{paths.CONSUL_AUTHORITIES.name}",
        "cert_file": f"{directory}/{paths.CONSUL_CERTIFICATE.name}",
        "key_file": f"{directory}/{paths.CONSUL_CERTIFICATE.name}",
        "connect": {"enabled": False},
        # While the servers are down, what they allowed before stays allowed.
        "acl": {"enabled": True, "default_policy": "deny", "down_policy": "extend-cache"},
    }


def render_for_node(spec: NodeSpec, state: ConsulState) -> str:
    """Return the configuration that this node should have.

    That is the current configuration if the difference does not justify restarting a running
    Consul.
    """
    current = _render_keeping_bootstrap_keys(spec, state)
    if state.config in (None, current):
        return current
    allowing_colons = as_json({**json_text.parse(current), _ALLOW_COLONS_KEY: True})
    # That key is left from before an upgrade of Consul, and not worth a restart.
    return allowing_colons if state.config == allowing_colons else current


def differs_only_in_join(spec: NodeSpec, state: ConsulState) -> bool:
    """Whether the node's configuration is outdated only in `retry_join`."""
    try:
        present = json_text.parse(state.config or "")
        wanted = json_text.parse(render_for_node(spec, state))
        return bool(present != wanted and {**present, "retry_join": wanted["retry_join"]} == wanted)
    except (ValueError, TypeError):
        return False


def _render_keeping_bootstrap_keys(spec: NodeSpec, state: ConsulState) -> str:
    """Render the configuration, but keep the _BOOTSTRAP_KEYS of a cluster that is bootstrapped.

    Otherwise another number of servers in the spec would restart every server's Consul, for keys
    that it does not read any more.
    """
    text = render(
        spec,
        state.address,
        state.hostname,
        serves_dns=state.serves_dns,
        version=state.binary_version,
    )
    try:
        present = json_text.parse(state.config or "")
        bootstrap_values = {name: present[name] for name in _BOOTSTRAP_KEYS if name in present}
    except (ValueError, TypeError):
        return text
    is_bootstrapped = (
        state.has_joined_swarm or bootstrap_values.get("bootstrap_expect") == spec.servers
    )
    if not (spec.is_server and is_bootstrapped):
        return text
    config: dict[str, Any] = {}
    for name, value in json_text.parse(text).items():
        if name in bootstrap_values:
            config[name] = bootstrap_values[name]
        elif name not in _BOOTSTRAP_KEYS:
            config[name] = value
    return as_json(config)


def render_recursors(state: ConsulState, version: str) -> str | None:
    """Return the text of recursors.json, Consul's upstream DNS servers; None for no file.

    Without the file Consul refuses other names, and the client tries its next DNS server. But newer
    versions do not refuse reverse lookups, so these need recursors.
    """
    answers_reverse_lookups = consul_version.is_at_least(
        version, consul_version.ANSWERS_REVERSE_LOOKUPS
    )
    if not state.serves_dns or not state.forwarders or not answers_reverse_lookups:
        return None
    return as_json({"recursors": list(state.forwarders)})


def container_definition(spec: NodeSpec, config: str, *, serves_dns: bool = False) -> Container:
    """Return the definition of Consul's container.

    It sees the host's network and its own directories. Consul creates snapshots in `/tmp`.
    """
    binds = [
        f"{paths.CONSUL_CONFIG.parent}:{CONTAINER_CONFIG}:ro",
        f"{paths.CONSUL_DATA}:/consul/data",
        f"{paths.CONSUL}/tmp:/tmp",
    ]
    config_digest = hashlib.sha256(config.encode())
    return Container(
        name=CONTAINER,
        image=spec.consul.image,
        entrypoint=("consul",),
        command=("agent", f"-config-dir={CONTAINER_CONFIG}"),
        binds=tuple(binds),
        config_sha256=config_digest.hexdigest(),
        capabilities=("NET_BIND_SERVICE",) if serves_dns else (),  # for port 53
    )


def config_directory(spec: NodeSpec) -> str:
    """Return the path of the configuration directory as Consul sees it."""
    in_container = spec.consul.runtime == "container"
    return CONTAINER_CONFIG if in_container else str(paths.CONSUL_CONFIG.parent)


def archive_path(spec: NodeSpec) -> Path:
    """Return where the archive of Consul's image or binary is stored once it is verified."""
    return paths.IMAGES / (spec.consul.sha256 or "none")


def uses_cloud_auto_join(spec: NodeSpec) -> bool:
    """Whether `join` has a cloud auto-join entry."""
    return len(server_names(spec.join)) < len(spec.join)


def is_dns_name(entry: str) -> bool:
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


# -- Key names by version


def _config_for_version(config: dict[str, Any], version: str) -> dict[str, Any]:
    """Return the content of consul.json with this version's names.

    consul.json and keys.json are rendered with the names of 1.8. Later versions have deprecated
    some of them, and no version starts with a key that it does not know. The version is the one
    that the binary printed when it was installed, because an image's tag may be wrong. So the names
    change only with the binary, and never cause a restart on their own. A Consul in the System
    Engine keeps the names of 1.8.
    """
    if not consul_version.is_at_least(version, _TLS_MOVED_IN):
        return config
    renamed: dict[str, Any] = {}
    for name, value in config.items():
        if section := _TLS_SECTIONS.get(name):
            renamed.setdefault("tls", {}).setdefault(section, {})[name] = value
        else:
            renamed[name] = value
    return renamed


def keys_for_version(text: str, version: str) -> str:
    """Return the text of keys.json with this version's names; damaged text stays unchanged."""
    names = _TOKEN_NAMES
    if not consul_version.is_at_least(version, _TOKENS_RENAMED_IN):
        names = {new: old for old, new in names.items()}
    try:
        keys = json_text.parse(text)
        tokens = keys["acl"]["tokens"]
        keys["acl"]["tokens"] = {names.get(name, name): token for name, token in tokens.items()}
    except (ValueError, TypeError, KeyError, AttributeError):
        return text
    return text if names.keys().isdisjoint(tokens) else json.dumps(keys, indent=1) + "\n"


# -- Metadata service access


def observe_metadata_access(host: Host) -> MetadataAccessState:
    return MetadataAccessState(
        is_dns_server=port_numbers.METADATA_ADDRESS
        in dns.parse_nameservers(host.files.read(dns.RESOLV_CONF)),
        drop_in=host.files.read(paths.CONSUL_DROP_IN),
        daemon_reload=PendingReload.observe(host, paths.CONSUL_DROP_IN_PENDING),
    )


def update_drop_in(spec: Spec, state: MetadataAccessState) -> Plan | None:
    """Return the plan that updates the drop-in and reloads systemd; None if neither is due.

    Containers can make Consul request a URL (agent/features/services/definitions.py), and the
    metadata service holds the user-data with the cluster's keys. So nodeagent-consul.service denies
    access to it, and a drop-in lifts that where Consul cannot work without it.

    This requires cgroup v2, and a Consul that systemd runs directly: a container of the System
    Engine has a control group of its own. systemd 257 keeps denying an address to a running process
    even after a daemon-reload, so `install` writes the drop-in before systemd loads the unit.
    """
    write = drop_in_change(spec, state)
    if write is not None:
        return change(*state.daemon_reload.after(write))
    if state.daemon_reload.is_pending:
        return change(*state.daemon_reload.finish(DaemonReload()))
    return None


def drop_in_change(spec: Spec, state: MetadataAccessState) -> Change | None:
    """Return the change that updates the drop-in, without a daemon-reload; None if it is right."""
    is_needed = state.is_dns_server or _auto_join_needs_metadata(spec)
    if is_needed and state.drop_in != DROP_IN:
        return WriteFile(paths.CONSUL_DROP_IN, DROP_IN, 0o644)
    if not is_needed and state.drop_in is not None:
        return RemoveFile(paths.CONSUL_DROP_IN)
    return None


def _auto_join_needs_metadata(spec: Spec) -> bool:
    """Whether `join` has a cloud auto-join entry that needs the metadata service."""
    clouds = [re.match(rf'{AUTO_JOIN}"?(\w+)', entry) for entry in spec.join]
    return any(cloud is not None and cloud[1] in CLOUDS_NEEDING_METADATA for cloud in clouds)


# -- Shared helpers


def read_if_private(files: Files, path: Path) -> str | None:
    """Return the text of one of Consul's files; None if it is missing or not private to root.

    Consul cannot read another user's file although it runs as root, because its container has only
    the capabilities that it needs. Such a file is therefore written again, like a missing one.
    """
    return files.read(path) if files.is_private(path) else None


def is_running(container: ContainerState | None) -> bool:
    return container is not None and container.status == "running"


def restart_consul(spec: NodeSpec, reason: str) -> Change:
    """Return the change that restarts Consul, whichever runtime runs it."""
    if spec.consul.runtime == "container":
        return RestartContainer(CONTAINER, reason)
    return RestartUnit(paths.CONSUL_UNIT, reason)


def block_on_full_disk(free_bytes: int) -> Plan:
    return block(
        f"the disk is full: {paths.STATE} has {free_bytes >> 20} MiB left",
        fix=in_words(
            "df -h; then docker image prune, or journalctl --vacuum-size=100M", "loses-data"
        ),
    )
