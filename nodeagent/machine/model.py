"""What adapters return and take: machines, Engines, Swarm and Consul as plain data.

The protocols in `protocols.py` speak in these records, so steps and tests need no library of
Docker's or Consul's. Each record has only what the program uses of the real thing, under the real
thing's own words: a state such as `not-found` or `drain` is what systemd or Docker call it.

All are frozen, because steps compare them and the loop remembers them. Values that are secret, or
may be, are left out of `repr`: records are shown in logs and in the errors of tests.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from nodeagent.errors import Secret

JsonObject = dict[str, Any]  # as another program answers it, or as a file has it


@dataclass(frozen=True)
class Word:
    """One word of a unit's command line, with the file to edit where it is to change."""

    text: str
    place: str  # the unit's file, or one of its EnvironmentFiles


@dataclass(frozen=True)
class Unit:
    """One systemd unit as `systemctl show` describes it."""

    load: str  # LoadState: loaded | not-found | masked | …
    active: str  # ActiveState: active | activating | inactive | failed | …
    invocation: str = ""  # InvocationID: another one with every start
    enabled: str = ""  # UnitFileState: enabled | disabled | static | masked-runtime | …
    result: str = ""  # how its last run ended: success | exit-code | timeout | …
    restarts: int = 0  # by systemd itself, after the process had ended
    began_s: float = 0.0  # when it was last started, by the monotonic clock
    process_s: float = 0.0  # when its main process was, which is after each ExecStartPre
    cpu_s: float = 0.0  # processor time used since then; 0 where systemd does not count it
    command: tuple[Word, ...] = ()  # ExecStart, with the variables of the environment filled in

    @property
    def exists(self) -> bool:
        return self.load == "loaded"

    @property
    def is_active(self) -> bool:
        return self.active in ("active", "reloading")

    @property
    def has_failed(self) -> bool:
        """Whether its last start failed: for good, or with systemd about to try again."""
        if self.active == "activating":  # perhaps between two starts
            return self.result not in ("", "success")
        return self.active == "failed"


@dataclass(frozen=True)
class Mount:
    """A place where a disk is mounted or belongs, by its unit in systemd."""

    place: Path
    disk: str  # UUID=… where that is known, else as systemd calls it
    file: str = ""  # that says what belongs there, such as /etc/fstab; "": somebody mounted it
    is_mounted: bool = True
    is_awaited: bool = False  # systemd is at it, or waits for the disk to turn up
    since_s: float = 0.0  # when it was mounted, by the monotonic clock


@dataclass(frozen=True)
class SwarmInfo:
    """The Engine's own view of its Swarm membership (`GET /info`, part Swarm).

    The default values are those of an Engine that is in no Swarm.
    """

    state: str = "inactive"  # inactive | pending | active | error | locked
    node_id: str = ""
    is_manager: bool = False
    cluster_id: str = ""  # the Swarm's id; a worker's Engine has it in its certificate only
    labels: Mapping[str, str] = field(default_factory=dict)  # the Swarm's own; managers only
    nodes: int = 0  # in the whole Swarm; managers only
    error: str = ""  # why it is not in touch with its Swarm, such as a missing leader
    address: str = ""  # where the other nodes reach it; without a port
    managers: tuple[str, ...] = field(default=(), compare=False)  # ip:port of those that it knows


@dataclass(frozen=True)
class SwarmNode:
    """One node as the managers of its Swarm list it.

    A node that left stays on the list as down, until it is removed. One that joins again is listed
    a second time, under the same name and another id.
    """

    id: str
    name: str  # its host name, without a domain and in lower case
    role: str  # manager | worker: the role it is to have, which it may not have taken yet
    state: str  # ready | down | unknown | disconnected
    availability: str = "active"  # active | pause | drain
    address: str = ""
    is_reachable: bool = False  # a manager that takes part in their quorum
    is_leader: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)  # `docker node update --label-add`


@dataclass(frozen=True)
class EngineInfo:
    """A running Engine (`GET /info`)."""

    version: str  # such as 20.10.24+dfsg1
    options: Mapping[str, object]  # those in effect, as far as it shows them: `options_shown`
    swarm: SwarmInfo
    name: str = ""  # what it takes this machine to be called, as `short_name` has it


def short_name(hostname: str) -> str:
    """Return a host name as nodes are named: without its domain, in lower case."""
    return hostname.partition(".")[0].lower()


def options_shown(info: Mapping[str, Any]) -> JsonObject:
    """Return the options in an Engine's `GET /info`, under their names in daemon.json.

    These prove which options a running Engine has: a file that was written may not be read yet, and
    a reload that was refused is reported as a success. Most options are not shown at all.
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
        # The Engine adds `+firewalld` where that runs.
        "firewall-backend": firewall_driver.partition("+")[0],
        "default-address-pools": address_pools,
    }


@dataclass(frozen=True)
class LogSettings:
    """How a container's log is kept.

    The Engine decides that when it creates the container, so new options need a new container.
    """

    driver: str
    opts: Mapping[str, str]
    made: float  # when the container was created, in s since 1970


@dataclass(frozen=True)
class Container:
    """A container that the program runs in the System Engine: how it is to be created."""

    name: str
    image: str
    entrypoint: tuple[str, ...]
    command: tuple[str, ...]
    binds: tuple[str, ...]  # as `docker run --volume` takes them
    config_sha256: str  # of all that it reads at its start: its files, and its token
    capabilities: tuple[str, ...] = ()  # of the kernel, capabilities(7); it gets no others
    dns: tuple[str, ...] = ()
    token: Secret | None = None  # for Consul, in its environment as CONSUL_HTTP_TOKEN

    @property
    def definition(self) -> str:
        """Return a text that changes whenever the container has to be replaced.

        The Engine keeps it as a label. With another text for the same container, every node would
        replace its Consul at the next upgrade.
        """
        parts = (self.image, self.entrypoint, self.command, self.binds, self.config_sha256)
        return repr((*parts, *self.capabilities, *self.dns))


@dataclass(frozen=True)
class ContainerState:
    """A container as the Engine has it."""

    definition: str  # `Container.definition` of when it was created; "" for one of somebody else
    # created | running | restarting | exited | dead | …, and `lost`: its process has ended, and the
    # Engine, which goes on calling it running, was not told
    status: str
    restarts: int = 0  # by the Engine, after its process had ended
    last_lines: tuple[str, ...] = ()  # of its log; only if it does not run or was restarted


@dataclass(frozen=True)
class ManagerInfo:
    """A manager of a classic Swarm (`GET /info`)."""

    role: str  # primary | replica
    primary: str  # ip:port of the primary, which can be this manager; "" if it knows none
    nodes: Mapping[str, str]  # by each Engine's ip:port, its status: Healthy | Pending | …


@dataclass(frozen=True)
class Entry:
    """One key of Consul's key-value store."""

    value: str = field(repr=False)  # can be a join token
    index: int  # ModifyIndex: grows with every change; `Op.index` compares with it
    session: str = ""  # the session that holds the key as a lock

    def held_by(self, node: str) -> str:
        """Return the session with which this node holds the lock; "" if it does not.

        The session can be one that the node's agent opened before it was killed. A node writes its
        name into the locks it takes.
        """
        return self.session if self.value == node else ""


Entries = Mapping[str, Entry]  # of that store, by their keys

# Stands for a key that does not exist. Consul takes index 0 in a compare-and-set for "create it".
ABSENT = Entry("", 0)


@dataclass(frozen=True)
class Member:
    """One member of Consul's gossip pool."""

    name: str
    address: str
    alive: bool
    server: bool  # by its configuration; that it has a vote is another matter: see Raft
    node_id: str = ""  # kept on its disk: a machine that is made anew has another one
    version: str = ""  # of its Consul, such as 1.21.4


@dataclass(frozen=True)
class ConsulSelf:
    """The local Consul agent (`GET /v1/agent/self`)."""

    node_name: str
    datacenter: str
    server: bool
    address: str
    version: str


@dataclass(frozen=True)
class RaftPeer:
    """One server with a vote among Consul's servers."""

    id: str  # its node id
    name: str  # its address, as long as nobody has named it: see steps/consul/voter_names.py
    address: str


@dataclass(frozen=True)
class Raft:
    """What one server knows by itself of the quorum of Consul's servers.

    Of several logs, the one with the highest term, then the highest index, is the most complete.
    """

    term: int  # of the last entry in this server's log
    index: int  # of the same entry
    peers: tuple[RaftPeer, ...]  # all servers with a vote, this one included


SERVICE_ID_PREFIX = "nodeagent:"  # marks the services that this program registered
CONTAINER_ID_PREFIX = f"{SERVICE_ID_PREFIX}container:"  # and among them those of containers
EVERYWHERE_ID_PREFIX = f"{SERVICE_ID_PREFIX}swarm:"  # and those that the Swarm passes on
CONTAINER_DIGEST = "nodeagent-definition"  # the metadata that tells their definitions apart
# The two services that every node has.
NODE_SERVICE = "nodeagent"  # its meta describes the node
ENGINE_SERVICE = "docker-engine"
MANAGER_SERVICE = "swarm-manager"  # this one is for managers, of both kinds of Swarm
OWN_SERVICES = ("consul", NODE_SERVICE, ENGINE_SERVICE, MANAGER_SERVICE)  # nobody else's names


def is_published(service_id: str) -> bool:
    """Whether a service of this id is a port of the owner's containers, as this program has it."""
    return service_id.startswith((CONTAINER_ID_PREFIX, EVERYWHERE_ID_PREFIX))


def is_own_service(service_id: str) -> bool:
    """Whether a service of this id describes the node itself."""
    return service_id.startswith(SERVICE_ID_PREFIX) and not is_published(service_id)


def service_id(name: str) -> str:
    """Return the id under which a node registers its service of this name."""
    return f"{SERVICE_ID_PREFIX}{name}"


@dataclass(frozen=True)
class Service:
    """A service of a node in Consul's catalogue, with its one check: either `tcp` or `ttl_s`."""

    name: str
    port: int  # 0: it has none
    tags: tuple[str, ...]
    meta: Mapping[str, str]
    tcp: str = ""  # ip:port to which Consul tries to connect
    ttl_s: int = 0  # how long it stays healthy after this program has vouched for it

    @property
    def id(self) -> str:
        return service_id(self.name)


@dataclass(frozen=True)
class Registered:
    """A service of one of the owner's containers, as Consul has it."""

    digest: str  # tells one definition from another
    is_critical: bool  # by one of its checks at least


@dataclass(frozen=True)
class Policy:
    """A policy of Consul's access control."""

    name: str
    rules: tuple[tuple[str, str, str], ...]  # as ("key_prefix", "nodeagent/demo/", "read")

    @property
    def digest(self) -> str:
        """Return what tells these rules from others: Consul keeps it with the policy."""
        text = repr(self.rules)
        digest = hashlib.sha256(text.encode())
        return digest.hexdigest()[:16]


@dataclass(frozen=True)
class Token:
    """A token of Consul's access control."""

    accessor: str  # names the token and gives no access; a UUID, like the secret
    policies: tuple[str, ...]  # by name
    description: str = ""
    secret: Secret | None = None  # what a client shows; None for tokens that Consul listed


@dataclass(frozen=True)
class Certificate:
    """The fields of an X.509 certificate that steps compare; times in s since 1970."""

    names: tuple[str, ...]  # the DNS names among its alternative names
    not_before: float
    not_after: float
    addresses: tuple[str, ...] = ()  # the IP addresses among them
    subject: str = ""  # the common name of its holder
    issuer: str = ""  # the common name of the CA that signed it
    key_id: str = ""  # the first 16 hex digits of its public key's SHA-256

    def validity(
        self, now: float, lifetime_s: float = 0.0, authority: Certificate | None = None
    ) -> Literal["not valid yet", "in date", "due for renewal", "expired"]:
        """Return how the certificate stands at `now`.

        Name `lifetime_s`, for which a new one would be valid, and `authority`, the CA that would
        sign it, to learn whether a new one is due: when less than half of that time is left, also
        when none is. A certificate that lasts as long as its CA is never due, because a CA signs
        nothing beyond its own end.
        """
        if now < self.not_before:
            return "not valid yet"
        can_last_longer = authority is not None and self.not_after < authority.not_after
        if can_last_longer and self.not_after - now < lifetime_s / 2:
            return "due for renewal"
        return "expired" if now > self.not_after else "in date"


@dataclass(frozen=True)
class Op:
    """One operation of a transaction on Consul's key-value store.

    https://developer.hashicorp.com/consul/api-docs/txn
    """

    verb: str  # Consul's own: set | cas | lock | delete | check-index | check-not-exists | …
    key: str
    value: str = field(default="", repr=False)  # for set, cas and lock
    index: int = 0  # for cas and check-index: the `Entry.index` that the key must still have
    session: str = ""  # for lock


@dataclass(frozen=True)
class Droplet:
    """What the provider's metadata service says of this machine."""

    region: str  # such as nyc3
    private_address: str  # in its VPC; "" if it is in none


@dataclass(frozen=True)
class Interface:
    """One IPv4 address of one network interface."""

    name: str
    address: str  # with its prefix length, as 10.10.0.11/16


@dataclass(frozen=True)
class Rule:
    """One IPv4 routing rule, as `ip rule` shows it."""

    priority: int  # the lowest comes first
    takes: frozenset[str]  # which packets, as {"dst 10.0.0.1"}; empty: all
    action: str  # what is done with them: lookup TABLE | prohibit | …


@dataclass(frozen=True)
class Listener:
    """A socket that takes packets for a UDP port."""

    address: str  # of this machine; 0.0.0.0 or :: for all
    user: str  # the account to which the socket belongs


# What adapters call while they work (`alive`), or when something has happened (`wake`).
Callback = Callable[[], None]

# A new gossip key is installed on all members first, then used, and the old one removed last.
KeyringAction = Literal["install", "use", "remove"]
Health = Literal["passing", "warning", "critical"]  # the state of a check in Consul
