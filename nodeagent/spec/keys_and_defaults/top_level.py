"""The spec's top-level keys, such as `servers`, `join`, `domain`, `machine` and `labels`."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from typing import Any, Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.consul.responses import majority
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key
from nodeagent.spec.keys_and_defaults.agent import Agent
from nodeagent.spec.keys_and_defaults.backups import Backups
from nodeagent.spec.keys_and_defaults.consul import Consul
from nodeagent.spec.keys_and_defaults.diagnose import Diagnose
from nodeagent.spec.keys_and_defaults.disk import Disk
from nodeagent.spec.keys_and_defaults.dns import Dns
from nodeagent.spec.keys_and_defaults.engine import Engine
from nodeagent.spec.keys_and_defaults.kernel import Kernel
from nodeagent.spec.keys_and_defaults.network import Network
from nodeagent.spec.keys_and_defaults.ports import Ports
from nodeagent.spec.keys_and_defaults.reaper import Reaper
from nodeagent.spec.keys_and_defaults.restore import Restore
from nodeagent.spec.keys_and_defaults.swarm import Swarm
from nodeagent.spec.keys_and_defaults.updates import Updates

MAX_SERVERS = 9


def _address_hint(text: str) -> str | None:
    """Validate an address, a network, an interface's name, `AUTO_PUBLIC` or `METADATA_PRIVATE`."""
    if text in (value_types.AUTO_PUBLIC, value_types.METADATA_PRIVATE):
        return None
    if not re.fullmatch(r"[0-9./]+", text):
        # Up to 15 characters: IFNAMSIZ of linux/if.h, less the zero byte.
        is_interface = re.fullmatch(r"[A-Za-z][A-Za-z0-9_.@-]{0,14}", text)
        return None if is_interface else ""
    try:
        network = ipaddress.IPv4Network(text, strict=False)
    except ValueError:
        return "no such IPv4 address or network exists"
    is_unspecified = network.prefixlen == 0 or network.is_unspecified
    if is_unspecified or network.is_loopback or network.is_multicast:
        return "other machines cannot reach that"
    return None


_NODE_LABEL = r"(?!nodeagent\.)[A-Za-z_][A-Za-z0-9_.-]{0,62}"
_NODE_LABEL_VALUE = r"[A-Za-z0-9_.:/+-]{1,100}"
MAX_LABELS = 32


def labels_error_hint(value: Any) -> str | None:
    """Validate a node's labels."""
    if not isinstance(value, dict):
        return ""
    if len(value) > MAX_LABELS:
        return f"these are {len(value)}"
    for name, text in value.items():
        if not isinstance(name, str) or not re.fullmatch(_NODE_LABEL, name):
            return f"{value_types.format_value(name)} is not a valid label name"
        if isinstance(text, (bool, int, float)):
            return f"put the value of {name} in quotes"
        if not isinstance(text, str) or not re.fullmatch(_NODE_LABEL_VALUE, text):
            return f"{value_types.format_value(text)} is not a valid value for {name}"
        if text.startswith("metadata:") and text != value_types.METADATA_REGION:
            return f"did you mean {value_types.METADATA_REGION}?"
    return None


NAME = value_types.string_matching(
    r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?", "up to 40 lower-case letters, digits and inner dashes"
)
DATACENTER = value_types.string_matching(
    rf"{value_types.METADATA_REGION}|[a-z0-9]([a-z0-9-]{{0,38}}[a-z0-9])?",
    f"{NAME.expected}; or {value_types.METADATA_REGION}",
)
# RFC 1035, 2.3.4: a label has up to 63 characters, a name 253. The longest name of ours is
# <host name: 63>.server.<datacenter: 40>.<domain>.
DOMAIN = value_types.string_matching(
    r"(?=.{1,141}$)[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*",
    "a DNS domain in lower case, such as consul: up to 141 characters, and 63 between two dots",
)
ADDRESS = value_types.ValueType(
    f"an IPv4 address, a network such as 10.10.0.0/16, an interface name, "
    f"{value_types.AUTO_PUBLIC} or {value_types.METADATA_PRIVATE}",
    {"type": "string", "minLength": 1},
    _address_hint,
)
_IPV4 = r"((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])(\.(?!$)|$)){4}"
_DNS_LABEL = r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}"
_HOST = rf"(?![0-9.]+$)(?=.{{1,253}}$){_DNS_LABEL}(\.{_DNS_LABEL})*\.?"
AUTO_JOIN = "provider="  # what Consul's cloud auto-join strings begin with
JOIN_ENTRY = value_types.string_matching(
    rf"{AUTO_JOIN}.+|{_IPV4}|{_HOST}", "an IPv4 address, a DNS name or provider=…"
)
JOIN = value_types.list_of(
    JOIN_ENTRY, "a list of addresses, DNS names, or Consul cloud auto-join strings (provider=…)"
)
LABELS = value_types.ValueType(
    f"a mapping of up to {MAX_LABELS} names to words, such as disk: ssd, "
    f"or to {value_types.METADATA_REGION}",
    {
        "type": "object",
        "maxProperties": MAX_LABELS,
        "propertyNames": {"pattern": f"^{_NODE_LABEL}$"},
        "additionalProperties": {"type": "string", "pattern": f"^{_NODE_LABEL_VALUE}$"},
    },
    labels_error_hint,
)
ALLOWED_LABEL = value_types.string_matching(
    rf"{_NODE_LABEL}(={_NODE_LABEL_VALUE})?", "a label's name, or NAME=VALUE"
)
ALLOWED_LABELS = value_types.list_of(ALLOWED_LABEL, "a list such as [zone, disk=ssd]")
# YAML 1.1 reads a bare `off` as false.
OFF = value_types.ValueType(
    "off",
    {"enum": ["off", False]},
    hint="to have it on, leave the key out",
    normalize=lambda _: "off",
)


@frozen_dataclass(kw_only=True)
class Cluster:
    """What all nodes of a cluster share: a cluster file."""

    cluster: str = spec_key(NAME, "the cluster's name")
    servers: int = spec_key(
        value_types.integer(1, MAX_SERVERS), "how many servers there are; a majority is the quorum"
    )
    address: str = spec_key(ADDRESS, "this node's cluster address")
    join: tuple[str, ...] = spec_key(
        JOIN,
        "where the servers are: addresses, DNS names (SRV or A), or Consul cloud auto-join strings",
        (),
    )
    domain: str = spec_key(DOMAIN, "Consul's DNS domain", "consul")
    datacenter: str = spec_key(DATACENTER, "Consul's datacenter", "dc1")
    security: Literal["off"] | None = spec_key(
        OFF,
        "left out, Consul is encrypted and authenticated with the keys of secrets.json; off: it "
        "is neither",
        None,
    )
    consul: Consul = spec_key(Consul, "where Consul comes from and how it runs", Consul())
    swarm: Swarm = spec_key(Swarm, "which of the two kinds of Swarm", Swarm())
    engine: Engine = spec_key(Engine, "options of your Docker Engine", Engine())
    kernel: Kernel = spec_key(Kernel, "settings of the kernel", Kernel())
    services: Literal["off"] | None = spec_key(
        OFF,
        "left out, containers that publish a port are services in Consul; off: they are not",
        None,
    )
    dns: Dns = spec_key(Dns, "who outside the cluster can resolve its names", Dns())
    ports: Ports = spec_key(Ports, "who reaches published ports, and the cluster's own", Ports())
    network: Network = spec_key(Network, "the containers' traffic between the nodes", Network())
    machine: Literal["permanent", "disposable"] = spec_key(
        value_types.one_of("permanent", "disposable"),
        "the kind of worker; permanent: it is expected to come back; disposable: one of a group "
        "that grows and shrinks, and is removed when it is gone. Servers are permanent",
        "permanent",
    )
    labels: Mapping[str, str] | None = spec_key(LABELS, "this node's labels in the Swarm", None)
    worker_labels: tuple[str, ...] = spec_key(
        ALLOWED_LABELS,
        "on servers: the labels that workers may give themselves, with `:on:NODE` only that "
        "one; a cluster file without it means its `labels`",
        (),
    )
    balance: bool = spec_key(
        value_types.BOOLEAN,
        "on servers: rebalance the tasks of services when nodes join or return",
        False,
    )
    disk: Disk = spec_key(Disk, "free space on the Engine's disk", Disk())
    diagnose: Diagnose = spec_key(Diagnose, "settings of nodeagent diagnose", Diagnose())
    reaper: Reaper = spec_key(Reaper, "when a machine is taken out of the cluster", Reaper())
    updates: Updates = spec_key(Updates, "what the cluster updates by itself, and when", Updates())
    backups: Backups = spec_key(Backups, "the cluster's backups", Backups())
    restore: Restore = spec_key(
        Restore, "the backup that a new cluster is restored from", Restore()
    )
    rehearsal: bool = spec_key(
        value_types.BOOLEAN,
        "`restore --rehearse` sets it: this cluster contacts no node of the one that it is "
        "restored from, takes no backups, and only reads the storage",
        False,
    )
    agent: Agent = spec_key(
        Agent, "how new machines get nodeagent (used by user-data only)", Agent()
    )

    @property
    def is_secured(self) -> bool:
        """Whether Consul is encrypted and requires tokens."""
        return self.security is None

    @property
    def majority(self) -> int:
        """How many servers make a quorum."""
        return majority(self.servers)

    @property
    def key_prefix(self) -> str:
        """The prefix of all of this cluster's keys in Consul's KV store."""
        return f"nodeagent/{self.cluster}/"


def server_names(join: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses and DNS names among the entries of `join`.

    The others are Consul's cloud auto-join strings, which only Consul can resolve.
    """
    return tuple(entry for entry in join if not entry.startswith(AUTO_JOIN))
