"""The data types that adapters take and return, for machines, Engines, Swarm and Consul.

The protocols in `protocols.py` use these types, so steps and tests need no Docker or Consul
library. Each type has only the fields that the program uses, with the values of the original: a
state such as `not-found` or `drain` is spelled as in systemd or Docker.

All are frozen, because steps compare them and the loop caches them. Values that are or may be
secret are left out of `repr`, because these objects appear in logs and in test failures.
"""

from __future__ import annotations

import base64
import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import field
from pathlib import Path
from typing import Any, Literal

from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject as JsonObject

# Adapters call it to signal progress (`alive`), or to report an event (`wake`).
Callback = Callable[[], None]

# A new gossip key is installed on all members first, then used, and the old one removed last.
KeyringAction = Literal["install", "use", "remove"]
Health = Literal["passing", "warning", "critical"]  # the state of a check in Consul


# -- systemd


@frozen_dataclass
class CommandWord:
    """One word of a unit's command line, and the file to edit in order to change it."""

    text: str
    source_file: str  # the unit's file, or one of its EnvironmentFiles


@frozen_dataclass
class Unit:
    """One systemd unit as `systemctl show` describes it."""

    load: str  # LoadState: loaded | not-found | masked | …
    active: str  # ActiveState: active | activating | inactive | failed | …
    invocation: str = ""  # InvocationID: changes with every start
    enabled: str = ""  # UnitFileState: enabled | disabled | static | masked-runtime | …
    result: str = ""  # how its last run ended: success | exit-code | timeout | …
    restarts: int = 0  # automatic ones, after the process had exited
    started_at_s: float = 0.0  # when it was last started, by the monotonic clock
    main_started_at_s: float = 0.0  # when its main process started, which is after all ExecStartPre
    cpu_s: float = 0.0  # CPU time used since then; 0 where systemd does not count it
    command: tuple[CommandWord, ...] = ()  # ExecStart, with environment variables expanded

    @property
    def exists(self) -> bool:
        return self.load == "loaded"

    @property
    def is_active(self) -> bool:
        return self.active in ("active", "reloading")

    @property
    def has_failed(self) -> bool:
        """Whether its last start failed, even if systemd is about to retry."""
        if self.active == "activating":  # perhaps between two starts
            return self.result not in ("", "success")
        return self.active == "failed"


@frozen_dataclass
class DiskMount:
    """A mount point that is mounted or is configured to be, according to its systemd unit."""

    mount_point: Path
    disk: str  # UUID=… where that is known, else as systemd calls it
    source_file: str = ""  # that configures it, such as /etc/fstab; "" if mounted by hand
    is_mounted: bool = True
    is_pending: bool = False  # systemd is mounting it, or waits for the device to appear
    mounted_at_s: float = 0.0  # when it was mounted, by the monotonic clock


# -- Docker


@frozen_dataclass
class SwarmInfo:
    """The Engine's own view of its Swarm membership (`GET /info`, part Swarm).

    The default values are those of an Engine that is in no Swarm.
    """

    state: str = "inactive"  # inactive | pending | active | error | locked
    node_id: str = ""
    is_manager: bool = False
    cluster_id: str = ""  # the Swarm's id; on a worker it is only in the certificate
    labels: Mapping[str, str] = field(default_factory=dict)  # the Swarm's own; managers only
    nodes: int = 0  # in the whole Swarm; managers only
    error: str = ""  # why it has no contact with its Swarm, such as a missing leader
    address: str = ""  # where the other nodes reach it; without a port
    managers: tuple[str, ...] = field(default=(), compare=False)  # ip:port of those that it knows
    data_path_port: int = field(default=0, compare=False)  # VXLAN's; managers only
    certificate_life_s: int = field(default=0, compare=False)  # of new ones; managers only
    heartbeat_ns: int = field(default=0, compare=False)  # the dispatcher's period; managers only
    has_stale_error: bool = False  # it is active again, but `docker info` still shows `error`


@frozen_dataclass
class EngineInfo:
    """A running Engine (`GET /info`)."""

    version: str  # such as 20.10.24+dfsg1
    options: Mapping[str, object]  # those in effect that it reports: see `effective_options`
    swarm: SwarmInfo
    name: str = ""  # this machine's name according to the Engine; see `short_hostname`
    data_root: str = ""  # with symbolic links resolved
    storage_driver: str = ""
    container_count: int = 0  # running or not
    image_count: int = 0


def short_hostname(hostname: str) -> str:
    """Return a host name as nodes are named: without its domain, in lower case."""
    return hostname.partition(".")[0].lower()


def effective_options(info: Mapping[str, Any]) -> JsonObject:
    """Return the options in an Engine's `GET /info`, under their names in daemon.json.

    They prove which options a running Engine has: it may not have read a new file yet, and it
    reports a rejected reload as a success. Most options are not reported at all.
    """
    registry = info.get("RegistryConfig") or {}
    firewall = info.get("FirewallBackend") or {}
    firewall_driver = firewall.get("Driver", "")
    address_pools = []
    for pool in info.get("DefaultAddressPools") or []:
        address_pools.append({"base": pool["Base"], "size": pool["Size"]})
    return {
        "log-driver": info.get("LoggingDriver", ""),
        "live-restore": bool(info.get("LiveRestoreEnabled")),
        "labels": info.get("Labels") or [],
        "debug": bool(info.get("Debug")),
        "cluster-store": info.get("ClusterStore", ""),
        "cluster-advertise": info.get("ClusterAdvertise", ""),
        "registry-mirrors": registry.get("Mirrors") or [],
        "default-runtime": info.get("DefaultRuntime", ""),
        # The Engine adds `+firewalld` where firewalld runs.
        "firewall-backend": firewall_driver.partition("+")[0],
        "default-address-pools": address_pools,
    }


@frozen_dataclass
class LogSettings:
    """A container's log driver and its options.

    They are fixed when the container is created, so new options need a new container.
    """

    driver: str
    opts: Mapping[str, str]
    created_at: float  # when the container was created, in s since 1970


@frozen_dataclass
class Container:
    """The definition of a container that the program runs in the System Engine."""

    name: str
    image: str
    entrypoint: tuple[str, ...]
    command: tuple[str, ...]
    binds: tuple[str, ...]  # as `docker run --volume` takes them
    config_sha256: str  # of all that it reads at its start: its files, and its token
    capabilities: tuple[str, ...] = ()  # see capabilities(7); it gets no others
    dns: tuple[str, ...] = ()
    token: Secret | None = None  # for Consul, in its environment as CONSUL_HTTP_TOKEN

    @property
    def definition(self) -> str:
        """A text that changes whenever the container has to be replaced.

        It is stored in a label of the container. If a release computed a different text for the
        same container, every node would replace its Consul at the upgrade.
        """
        parts = (self.image, self.entrypoint, self.command, self.binds, self.config_sha256)
        return repr((*parts, *self.capabilities, *self.dns))


@frozen_dataclass
class ContainerState:
    """The state of a container, as the Engine reports it."""

    definition: str  # `Container.definition` at its creation; "" if it is not one of ours
    # created | running | restarting | exited | dead | …, and `lost`: its process has exited, but
    # the Engine missed that and still reports it as running
    status: str
    restarts: int = 0  # by the Engine, after its process had exited
    last_lines: tuple[str, ...] = ()  # of its log; only if it does not run or was restarted


@frozen_dataclass
class ManagerInfo:
    """A manager of a classic Swarm (`GET /info`)."""

    role: str  # primary | replica
    primary: str  # ip:port of the primary, which can be this manager; "" if it knows none
    nodes: Mapping[str, str]  # by each Engine's ip:port, its status: Healthy | Pending | …


@frozen_dataclass
class LogEnd:
    """The last entry of a Raft log. The newest log ends at the highest term, and then index."""

    term: int
    index: int


@frozen_dataclass
class SwarmObjects:
    """What placement depends on, read from a manager's log, in the form of the Engine's API."""

    nodes: tuple[JsonObject, ...] = ()
    services: tuple[JsonObject, ...] = ()
    tasks: tuple[JsonObject, ...] = ()


@frozen_dataclass
class Pin:
    """The changes that keep a service on the nodes that have its data."""

    service: str
    service_id: str
    constraint: str
    limit: int = 0  # its new `max_replicas_per_node`; 0: unchanged
    label: str = ""  # that the constraint requires
    unlabelled_ids: tuple[str, ...] = ()  # of the nodes that get this label


@frozen_dataclass
class SwarmFiles:
    """The Swarm state that an Engine has stored below `<data-root>/swarm`."""

    swarm_id: str
    node_id: str
    expires_at: float  # its certificate, in s since 1970
    log_end: LogEnd | None = None  # None: it has no log, as on a worker
    has_autolock: bool = False


#: `unreadable`: the file was changed after the Engine had written it. `incomplete`: the Engine has
#: written it without the Swarm's objects. `unknown`: it could not be checked.
SnapshotCondition = Literal["intact", "unreadable", "incomplete", "unknown"]


@frozen_dataclass
class SwarmSnapshot:
    """A manager's newest Raft snapshot, from which it starts and which it sends to new managers."""

    name: str  # differs for each file that is written
    size_bytes: int
    condition: SnapshotCondition

    @property
    def is_damaged(self) -> bool:
        return self.condition in ("unreadable", "incomplete")


# -- Consul


MAX_OPS = 64  # in one transaction: https://developer.hashicorp.com/consul/api-docs/txn


@frozen_dataclass
class Op:
    """One operation of a transaction on Consul's key-value store.

    https://developer.hashicorp.com/consul/api-docs/txn
    """

    verb: str  # Consul's own: set | cas | lock | delete | check-index | check-not-exists | …
    key: str
    value: str = field(default="", repr=False)  # for set, cas and lock
    index: int = 0  # for cas and check-index: the `Entry.index` that the key must still have
    session: str = ""  # for lock

    def to_json(self) -> JsonObject:
        """Return the operation in the format of `PUT /v1/txn`."""
        operation: JsonObject = {"Verb": self.verb, "Key": self.key}
        if self.verb in ("set", "cas", "lock"):
            operation["Value"] = base64.b64encode(self.value.encode()).decode()
        if self.verb in ("cas", "check-index"):
            operation["Index"] = self.index
        if self.session:
            operation["Session"] = self.session
        return {"KV": operation}


@frozen_dataclass
class Entry:
    """One key of Consul's key-value store."""

    value: str = field(repr=False)  # can be a join token
    index: int  # ModifyIndex: grows with every change; `Op.index` compares with it
    session: str = ""  # the session that holds the key as a lock

    @classmethod
    def from_api(cls, pair: JsonObject) -> Entry:
        value = base64.b64decode(pair["Value"] or "").decode("utf-8", "replace")
        return cls(value, pair["ModifyIndex"], pair.get("Session", ""))

    def held_by(self, node: str) -> str:
        """Return the session with which this node holds the lock; "" if it does not hold it.

        The session can be one that the node's agent created before it was killed. A node writes its
        name into the locks that it acquires.
        """
        return self.session if self.value == node else ""

    def unchanged(self, key: str) -> Op:
        """Return the operation that fails a transaction if this entry has changed."""
        if self.index:
            return Op("check-index", key, index=self.index)
        return Op("check-not-exists", key)


Entries = Mapping[str, Entry]  # entries of the key-value store, by their keys

# Represents a key that does not exist. In a check-and-set, index 0 means "only create it".
ABSENT = Entry("", 0)


@frozen_dataclass
class Member:
    """One member of Consul's gossip pool."""

    name: str
    address: str
    alive: bool
    server: bool  # by its configuration; whether it has a vote is in `Raft`
    node_id: str = ""  # stored on its disk, so a recreated machine has a different one
    version: str = ""  # of its Consul, such as 1.21.4


@frozen_dataclass
class ConsulSelf:
    """The local Consul agent (`GET /v1/agent/self`)."""

    node_name: str
    datacenter: str
    server: bool
    address: str
    version: str


@frozen_dataclass
class RaftPeer:
    """One Consul server that has a vote."""

    id: str  # its node id
    name: str  # its address until its name is known: see agent/steps/voters.py
    address: str


@frozen_dataclass
class Raft:
    """The Raft state of one Consul server, as that server knows it locally.

    Of several logs, the one with the highest term, then the highest index, is the most complete.
    """

    term: int  # of the last entry in this server's log
    index: int  # of the same entry
    peers: tuple[RaftPeer, ...]  # all servers with a vote, this one included


@frozen_dataclass
class Service:
    """A service of a node in Consul's catalogue, with its one check: either `tcp` or `ttl_s`."""

    name: str
    port: int  # 0: it has none
    tags: tuple[str, ...]
    meta: Mapping[str, str]
    tcp: str = ""  # ip:port to which Consul tries to connect
    ttl_s: int = 0  # how long it stays healthy after an update of its TTL check

    @property
    def id(self) -> str:
        return service_id(self.name)


@frozen_dataclass
class RegisteredContainer:
    """A service of one of the user's containers, as it is registered in Consul."""

    digest: str  # of its definition
    is_critical: bool  # at least one of its checks is


@frozen_dataclass
class Policy:
    """An ACL policy of Consul."""

    name: str
    rules: tuple[tuple[str, str, str], ...]  # as ("key_prefix", "nodeagent/demo/", "read")

    @property
    def digest(self) -> str:
        """A digest of the rules, which is stored with the policy in Consul to detect changes."""
        text = repr(self.rules)
        digest = hashlib.sha256(text.encode())
        return digest.hexdigest()[:16]


@frozen_dataclass
class Token:
    """An ACL token of Consul."""

    accessor: str  # names the token and gives no access; a UUID, like the secret
    policies: tuple[str, ...]  # by name
    description: str = ""
    secret: Secret | None = None  # what a client sends; None for tokens that Consul listed


# -- Service names and ids

SERVICE_ID_PREFIX = "nodeagent:"  # marks the services that this program registered
CONTAINER_ID_PREFIX = f"{SERVICE_ID_PREFIX}container:"  # the subset for containers
INGRESS_ID_PREFIX = f"{SERVICE_ID_PREFIX}swarm:"  # the subset for the routing mesh
DEFINITION_DIGEST_KEY = "nodeagent-definition"  # the meta key with the digest of a definition
# The two services that every node has.
NODE_SERVICE = "nodeagent"  # its meta describes the node
ENGINE_SERVICE = "docker-engine"
MANAGER_SERVICE = "swarm-manager"  # only on managers, in both kinds of Swarm
RESERVED_SERVICE_NAMES = ("consul", NODE_SERVICE, ENGINE_SERVICE, MANAGER_SERVICE)


def is_published_port_id(service_id: str) -> bool:
    """Whether this id belongs to a service that this program registered for a published port."""
    return service_id.startswith((CONTAINER_ID_PREFIX, INGRESS_ID_PREFIX))


def is_node_service_id(service_id: str) -> bool:
    """Whether this id belongs to a service that describes the node itself."""
    return service_id.startswith(SERVICE_ID_PREFIX) and not is_published_port_id(service_id)


def service_id(name: str) -> str:
    """Return the id under which a node registers its service of this name."""
    return f"{SERVICE_ID_PREFIX}{name}"


# -- Network, files and provider


@frozen_dataclass
class Interface:
    """One IPv4 address of one network interface."""

    name: str
    address: str  # with its prefix length, as 10.10.0.11/16


@frozen_dataclass
class Rule:
    """One IPv4 routing rule, as `ip rule` shows it."""

    priority: int  # the lowest comes first
    selectors: frozenset[str]  # which packets it matches, such as {"dst 10.0.0.1"}; empty: all
    action: str  # what is done with them: lookup TABLE | prohibit | …


@frozen_dataclass
class Listener:
    """A socket that is bound to a UDP port."""

    address: str  # of this machine; 0.0.0.0 or :: for all
    user: str  # the user who owns the socket


@frozen_dataclass(kw_only=True)
class FileStatus:
    """A file or directory, and the file system that it is on."""

    mode: int  # st_mode of stat(2), with the type
    uid: int
    gid: int
    used_space_percent: int  # of what users other than root may use
    used_inodes_percent: int
    device: int = 0
    file_system: str = ""  # its type, such as tmpfs


@frozen_dataclass
class ResolvedPath:
    """Where a path leads."""

    path: str  # without links; what does not exist is left as it is spelled
    exists: bool
    file_system_id: str = ""  # f_fsid of statfs(2), which is too large for a number in a record


@frozen_dataclass
class Droplet:
    """This machine's metadata, from the provider's metadata service."""

    region: str  # such as nyc3
    private_address: str  # in its VPC; "" if it is in none


@frozen_dataclass
class TerminationNotice:
    """The provider's notice that it will stop this machine; `reason` is "" if there is none."""

    reason: str = ""
    deadline: float = math.inf  # when the machine may be powered off, in s since 1970
