"""The keys of the spec, with their types and default values.

Each section of the spec is a dataclass, and `spec_key` makes a field of it a key. The JSON Schema
and docs/spec.md are generated from them. The top-level keys, in `Cluster`, hold the sections.

To add a key, add a field: its `ValueType` says which values are allowed, its description is what
users read, and its default must keep the present behaviour of nodes that lack the key. Then run
`make schema reference`.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import re
from collections.abc import Mapping
from typing import Any, Literal

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import duration_s, majority
from nodeagent.spec import engine_options, value_types

KEY_PREFIX = "nodeagent/{}/"  # in Consul's KV store, with the cluster's name

# -- Types of top-level values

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
# Consul would expand `{{` as a template, and split the result at its spaces, so there is no escape.
_PROVIDER = AUTO_JOIN + r"(?!.*\{\{).+"
JOIN_ENTRY = value_types.ValueType(
    "an IPv4 address, a DNS name or provider=…",
    {"type": "string", "pattern": f"^(?:{_PROVIDER}|{_IPV4}|{_HOST})$"},
    mismatch_hint=lambda text: "Consul takes {{ for a template: remove it" if "{{" in text else "",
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
    hint="to enable it, remove the key",
    normalize=lambda _: "off",
)


REQUIREMENT = value_types.string_matching(
    r"[A-Za-z0-9][A-Za-z0-9_.\[\]=<>!~, +-]*", "a pip requirement such as nodeagent==1.0"
)


# -- Sections


def spec_key(
    kind: value_types.ValueType | type,
    doc: str,
    default: Any = dataclasses.MISSING,
    *,
    documented_default: str = "",
) -> Any:
    """Return a field for one key of the spec.

    `kind` is a dataclass if the key has a section of keys below it. `doc` describes the key for
    users. A key without a default is required. `documented_default` is what docs/spec.md shows, if
    a cluster file has another default than a node's spec.
    """
    metadata = {"kind": kind, "doc": doc, "documented_default": documented_default or default}
    return dataclasses.field(default=default, metadata=metadata)


@frozen_dataclass(kw_only=True)
class Agent:
    """Where a new machine gets nodeagent from; if nothing is set, it is baked into the image."""

    url: str | None = spec_key(
        value_types.LOCATION, "the location of the release file (.pyz)", None
    )
    sha256: str | None = spec_key(
        value_types.SHA256,
        "the release file's SHA-256 digest. If omitted, `user-data` computes it from the "
        "file. If `url` is omitted, the file is downloaded from the servers in `join`",
        None,
    )
    package: str | None = spec_key(
        REQUIREMENT, "the package to install with pip, instead of a release file", None
    )
    index: str | None = spec_key(
        value_types.LOCATION, "the package index to use instead of pip's default", None
    )


COMMAND = value_types.string_matching(r"\s*\S[\s\S]*", "a command for the shell")


PERIOD = value_types.string_matching(
    r"[1-9][0-9]{0,4}[mhd]|never", "a duration such as 1h, 15m or 1d; or never"
)

PAUSE = value_types.string_matching(
    r"[1-9][0-9]{0,2}[sm]|never", "a duration such as 15s or 2m; or never"
)

REPOSITORY = value_types.string_matching(
    r"/[^\n]*|[a-z][a-z0-9]*:[^\n]+",
    "an address that restic takes, such as s3:HOST/BUCKET or sftp:USER@HOST:/PATH",
)


SEND_TO_RESTIC = f'{paths.LAUNCHER} send-to-restic "$1"'


@frozen_dataclass(kw_only=True)
class Volumes:
    """The backups that each node takes of its services' volumes."""

    repository: str | None = spec_key(
        REPOSITORY,
        "where restic stores the volume backups, in one repository for each machine. If "
        "omitted, volumes are not backed up",
        None,
    )
    max_pause: str = spec_key(
        PAUSE,
        "how long a container may be paused to make a consistent copy of its volumes",
        "15s",
    )

    @property
    def max_pause_s(self) -> int:
        """Return `max_pause` in seconds; 0 for never."""
        return 0 if self.max_pause == "never" else duration_s(self.max_pause)


@frozen_dataclass(kw_only=True)
class Backups:
    """The backups that the servers take of the cluster."""

    every: str = spec_key(
        PERIOD,
        "how often a cluster backup is taken. With `never`, backups are taken only on request",
        "1h",
    )
    size: str = spec_key(
        value_types.SIZE, "the total disk space that cluster backups may use on each node", "1g"
    )
    before: str | None = spec_key(
        COMMAND,
        "a shell command that runs on the server before each backup, in an empty directory. "
        "The files that it leaves there are included in the backup",
        None,
    )
    send: str | None = spec_key(
        COMMAND,
        "a shell command that copies each backup off the cluster. It receives the backup's "
        "path as `$1`",
        None,
    )

    volumes: Volumes = spec_key(Volumes, "backups of the services' volumes", Volumes())

    @property
    def send_command(self) -> str | None:
        """Return `send`; by default, cluster backups are stored with the volume backups."""
        if self.send is None and self.volumes.repository:
            return SEND_TO_RESTIC
        return self.send

    @property
    def every_s(self) -> int:
        """Return `every` in seconds; 0 for never."""
        return 0 if self.every == "never" else duration_s(self.every)

    @property
    def size_bytes(self) -> int:
        return int(self.size[:-1]) << {"k": 10, "m": 20, "g": 30}[self.size[-1]]


# Consul 2 logs a warning every hour in a certificate's last 30 days, so it is renewed before them
# (https://developer.hashicorp.com/consul/docs/monitor/telemetry/certificate-expiration).
DEFAULT_SERVER_CERTIFICATE_LIFETIME = "90d"


DURATION = value_types.string_matching(r"[1-9][0-9]{0,4}[mhd]", "a duration such as 30d, 12h or 5m")


# In a node's spec, the default image stays that of the first release: if it changed, an upgrade of
# the agent would replace every Consul. In a cluster file the default is the new image, because new
# machines are created from that file and get the image's name in their spec. Consul's Community
# Edition gets fixes only in its newest version.
FIRST_CONSUL_IMAGE = "hashicorp/consul:1.21"

NEW_CONSUL_IMAGE = "hashicorp/consul:2.1.1"
TESTED_CONSUL_TAG = "2.0"  # the newest release in docs/tested-versions.md


@frozen_dataclass(kw_only=True)
class Consul:
    """Where Consul comes from and how it runs."""

    # `unit` never appears in a file: agent/steps/consul_binary.py substitutes it for
    # `container` on a node where systemd runs the program from the image.
    runtime: Literal["container", "binary", "unit"] = spec_key(
        value_types.one_of("container", "binary"),
        "where the Consul binary comes from. With `container`, it comes from `image`, and "
        "systemd runs it directly; only in a classic Swarm does it run in a container. With "
        "`binary`, it comes from `archive`",
        "container",
    )
    image: str = spec_key(
        value_types.IMAGE,
        "the Consul image. The default is for a cluster file. In a handwritten node.yaml, set it "
        f"explicitly, or the node runs `{FIRST_CONSUL_IMAGE}` as the first release did",
        FIRST_CONSUL_IMAGE,
        documented_default=NEW_CONSUL_IMAGE,
    )
    archive: str | None = spec_key(
        value_types.LOCATION,
        "a `docker save` archive of the image, to use instead of the registry. With "
        "`runtime: binary`, the Consul binary or a .zip file that contains it",
        None,
    )
    sha256: str | None = spec_key(
        value_types.SHA256,
        "the archive's SHA-256 digest. If `archive` is omitted, the image comes from a "
        "server that has it, or else from the registry",
        None,
    )
    port_offset: int | None = spec_key(
        value_types.integer(1000, 9999),
        "a number that is added to all of Consul's ports, for machines on which another "
        "Consul uses the standard ports. It must be the same on all nodes, and cannot be "
        "changed after installation. With Consul before 1.14, the image tag or the archive's "
        "name must include the version, as in consul_1.8.7",
        None,
    )
    certificate_lifetime: str = spec_key(
        DURATION,
        "how long a server's certificate is valid. It is renewed after half of that time",
        DEFAULT_SERVER_CERTIFICATE_LIFETIME,
    )

    @property
    def certificate_lifetime_s(self) -> int:
        return duration_s(self.certificate_lifetime)


CHECK = value_types.string_matching(
    r"[a-z*][a-z0-9.*-]*", "the id of a check, or a pattern such as host.*"
)

MUTE = value_types.list_of(CHECK, "a list of ids of checks, or patterns such as host.*")


@frozen_dataclass(kw_only=True)
class Diagnose:
    """Settings of `nodeagent diagnose` on this node."""

    mute: tuple[str, ...] = spec_key(
        MUTE, "the checks to ignore. Their findings are counted, but not shown", ()
    )


PERCENTAGE = value_types.string_matching(r"[1-9][0-9]?%|never", "a share such as 20%; or never")


@frozen_dataclass(kw_only=True)
class Disk:
    """The disk on which the Engine keeps its images."""

    keep_free: str = spec_key(
        PERCENTAGE,
        "if less than this is free, images that services no longer use are removed. With "
        "`never`, they are kept",
        "20%",
    )

    @property
    def free_share(self) -> float:
        """Return `keep_free` as a fraction; 0 for never."""
        return 0.0 if self.keep_free == "never" else int(self.keep_free[:-1]) / 100


@frozen_dataclass(kw_only=True)
class Dns:
    """Which machines outside the cluster can resolve its names."""

    clients: tuple[str, ...] = spec_key(
        value_types.NETWORKS,
        "the networks that may query this node for names in Consul's domain, on port 8600 of "
        "its cluster address",
        (),
    )


@frozen_dataclass(kw_only=True)
class Log:
    """The default log driver and log rotation for containers."""

    driver: Literal["json-file", "local"] = spec_key(
        value_types.one_of("json-file", "local"), "Docker's `log-driver`", "json-file"
    )
    max_size: str = spec_key(value_types.SIZE, "the size at which a log file is rotated", "10m")
    max_file: int = spec_key(value_types.integer(2, 1000), "how many rotated files are kept", 10)


@frozen_dataclass(kw_only=True)
class Engine:
    """Packages and options of the Docker Engine."""

    packages: Literal["docker", "distribution"] | None = spec_key(
        value_types.one_of("docker", "distribution"),
        "where Docker comes from: `docker` is Docker's apt repository, and `distribution` is the "
        "package `docker.io`. `push` switches the nodes that have the other one. If omitted, no "
        "node is switched, a new cluster uses `docker`, and later nodes follow the servers",
        None,
    )
    log: Log | None = spec_key(
        Log,
        "the log driver and log rotation for containers. If omitted, Docker keeps 10 files "
        "of 10m each, unless `options` contains `log-driver` or `log-opts`, or Docker's own "
        "configuration sets a driver",
        None,
    )
    options: Mapping[str, Any] | None = spec_key(
        value_types.OPTIONS,
        "additional keys for daemon.json, as YAML or pasted as JSON. `data-root` and "
        "`storage-driver` are set only if Docker has no data yet or already uses these "
        "values, and they are never removed. The following keys are rejected unless they "
        "have Docker's default value: "
        f"{', '.join(engine_options.FORBIDDEN_OPTIONS)}",
        None,
    )


@frozen_dataclass(kw_only=True)
class Kernel:
    """Settings of the kernel."""

    memory_accounting: bool = spec_key(
        value_types.BOOLEAN,
        "whether to enable memory and swap accounting for containers, which needs GRUB if it is "
        "off. With `false`, the kernel's setting is left unchanged",
        True,
    )
    reboot: Literal["once", "never"] = spec_key(
        value_types.one_of("once", "never"),
        "whether this machine may be rebooted once, if a kernel setting requires it",
        "once",
    )


ENCRYPTION = value_types.ValueType(
    "wireguard or off",
    {"enum": ["wireguard", "off", False]},
    normalize=lambda value: value or "off",
)


@frozen_dataclass(kw_only=True)
class Network:
    """What happens to the packets of overlay networks between the nodes."""

    encryption: Literal["wireguard", "off"] | None = spec_key(
        ENCRYPTION,
        "with `wireguard`, overlay traffic between the nodes is encrypted. If it is "
        "omitted, `bootstrap`, `restore` and `user-data` turn it on for new machines on public "
        "addresses, and a running node does not encrypt",
        None,
    )
    fit_mtu: bool = spec_key(
        value_types.BOOLEAN,
        "whether to reduce the MTU of overlay networks by WireGuard's overhead of 60 bytes. "
        "Changing this in a running cluster restarts Docker",
        False,
    )

    @property
    def is_encrypted(self) -> bool:
        return self.encryption == "wireguard"


_PORT = r"[1-9][0-9]{0,4}(-[1-9][0-9]{0,4})?(/tcp|/udp)?"

_PORT_SCHEMA = {"type": ["integer", "string"], "pattern": f"^(?:{_PORT})$", "minimum": 1}


def as_port_list(value: Any) -> str:
    """Return ports as a YAML list, even if their brackets are missing; "" for any other value."""
    ports = value if isinstance(value, list) else re.split(r"[,\s]+", str(value).strip(", "))
    if not all(re.fullmatch(_PORT, str(port)) for port in ports):
        return ""
    return f"[{', '.join(map(str, ports))}]"


def _ports_hint(value: Any) -> str | None:
    """Validate a list of ports, or a single one."""
    if isinstance(value, str) and not re.fullmatch(_PORT, value) and as_port_list(value):
        return f"write {as_port_list(value)}"
    for port in value if isinstance(value, list) else [value]:
        if isinstance(port, bool) or not re.fullmatch(_PORT, str(port)):
            return f"{value_types.format_value(port)} is not a port"
        numbers = [int(number) for number in re.findall("[0-9]+", str(port))]
        if numbers != sorted(set(numbers)) or numbers[-1] > 65535:
            return f"{value_types.format_value(port)} is not within 1-65535, the lower one first"
    return None


PORTS = value_types.ValueType(
    "a list of ports such as 443, 53/udp or 8000-8100/tcp",
    {**_PORT_SCHEMA, "type": ["array", "integer", "string"], "items": _PORT_SCHEMA},
    _ports_hint,
    normalize=lambda value: [str(port) for port in (value if isinstance(value, list) else [value])],
)


@frozen_dataclass(kw_only=True)
class Ports:
    """Who can reach the published ports and the cluster's own ports."""

    public: tuple[str, ...] | None = spec_key(
        PORTS,
        "the published ports that anyone can reach. All other published ports accept "
        "connections only from the cluster's machines and from `networks`. If it is omitted, "
        "`bootstrap` and `user-data` write `[80, 443]` for a new cluster whose own ports are "
        "closed, and on a running node all published ports are public",
        None,
    )
    networks: tuple[str, ...] = spec_key(
        value_types.ANY_NETWORKS, "additional networks that can reach all published ports", ()
    )
    cluster: Literal["open", "closed"] | None = spec_key(
        value_types.one_of("open", "closed"),
        "access to the ports of Consul, the Swarm and the agent. With `closed`, only the "
        "cluster's nodes can reach them. If it is omitted, `bootstrap` and `user-data` "
        "write `closed` for a new cluster, and a running node leaves them open",
        None,
    )

    @property
    def is_cluster_closed(self) -> bool:
        return self.cluster == "closed"


GRACE = value_types.string_matching(
    r"[1-9][0-9]{0,4}[smhd]|never", "a duration such as 24h, 15m or 90s; or never"
)

PROGRAM = value_types.string_matching(r"/\S+", "an absolute path")


@frozen_dataclass(kw_only=True)
class Reaper:
    """When a node that no longer exists is removed from the cluster."""

    after: str = spec_key(
        GRACE,
        "how long a node must be unreachable without interruption before it is removed. With "
        "`never`, or if it has the only copy of a volume, it stays in the cluster",
        "24h",
    )
    evidence: str | None = spec_key(
        PROGRAM,
        "a program on the servers that asks your provider about a machine. It is run with "
        "the node's name, and must exit with 0 if the machine no longer exists. If omitted, "
        "the provider is not asked",
        None,
    )

    @property
    def after_s(self) -> int | None:
        """Return `after` in seconds; None for never."""
        return None if self.after == "never" else duration_s(self.after)


SOURCES = value_types.list_of(
    value_types.string_matching(
        r"[A-Za-z0-9_.-]+(:[^\n]+)?", "a name that `nodeagent restore` lists"
    ),
    "a list of names of nodes and repositories",
)


TIME = value_types.string_matching(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}([T ][0-9]{2}:[0-9]{2}(:[0-9]{2})?)? UTC",
    "a day, a minute or a second, such as 2026-12-24 18:00 UTC",
)


@frozen_dataclass(kw_only=True)
class Restore:
    """The backup from which new servers restore the cluster; running servers ignore it."""

    archive: str | None = spec_key(value_types.LOCATION, "the location of the cluster backup", None)
    sha256: str | None = spec_key(
        value_types.SHA256,
        "the backup's SHA-256 digest, which `user-data` adds. If `archive` is omitted, the "
        "backup comes from a server that has it",
        None,
    )
    at: str | None = spec_key(
        TIME,
        "restore the volumes from their latest backups up to this time, like `restore --at`",
        None,
    )
    sources: tuple[str, ...] = spec_key(
        SOURCES,
        "the nodes or repositories to restore from if several have backups of the same "
        "volume, like `restore --from`",
        (),
    )


@frozen_dataclass(kw_only=True)
class Swarm:
    """Which kind of Swarm, and where the containers of a classic one come from."""

    mode: Literal["auto", "classic", "native"] = spec_key(
        value_types.ValueType("auto, classic or native", {"enum": ["auto", "classic", "native"]}),
        "`native` is Docker's built-in Swarm mode, and `classic` is classic Swarm in "
        "containers. `auto` selects classic on a Docker Engine 20.10 that can store its "
        "networks in Consul, and otherwise native",
        "auto",
    )
    image: str = spec_key(value_types.IMAGE, "the image of classic Swarm", "swarm:1.2.9")
    archive: str | None = spec_key(
        value_types.LOCATION,
        "a `docker save` archive of that image, to use instead of the registry",
        None,
    )
    sha256: str | None = spec_key(value_types.SHA256, "the archive's SHA-256 digest", None)


UPDATE_CATEGORY = value_types.string_matching(
    "security|engine|consul|nodeagent", "security, engine, consul or nodeagent"
)

UPDATES = value_types.list_of(UPDATE_CATEGORY, f"a list of {UPDATE_CATEGORY.expected}")


_DAY = "(Mon|Tue|Wed|Thu|Fri|Sat|Sun)"

_TIME = "([01][0-9]|2[0-3]):[0-5][0-9]"

WINDOW = value_types.string_matching(
    rf"never|({_DAY}(-{_DAY})?(,{_DAY}(-{_DAY})?)* )?{_TIME}-{_TIME}",
    "hours of the day in UTC, such as 02:00-05:00, or Sat,Sun 02:00-05:00; or never",
)


@frozen_dataclass(kw_only=True)
class Updates:
    """Automatic updates, one node at a time. Without a window, nothing is updated."""

    window: str | None = spec_key(
        WINDOW,
        "when a node may begin an update. With `never`, nodes are updated only on request, "
        "with `nodeagent update --now`",
        None,
    )
    packages: tuple[str, ...] = spec_key(
        UPDATES,
        "what to update: `security` (the distribution's security updates, and the releases in "
        "Docker's repository), `engine` (the "
        "Docker Engine and containerd packages), `consul` (its image is pulled again) and "
        "`nodeagent` (the newest release on any server)",
        ("security",),
    )
    engine: int | None = spec_key(
        value_types.integer(20, 999),
        "the major version of Docker to update to, such as 29. If omitted, Docker stays on "
        "the installed major version",
        None,
    )
    reboot: Literal["needed", "never"] = spec_key(
        value_types.one_of("needed", "never"),
        "whether a machine is rebooted when an update needs it",
        "needed",
    )


# -- Top-level keys


@frozen_dataclass(kw_only=True)
class Cluster:
    """What all nodes of a cluster share: a cluster file."""

    cluster: str = spec_key(NAME, "the cluster's name")
    servers: int = spec_key(
        value_types.integer(1, MAX_SERVERS),
        "the number of servers; a majority of them forms the quorum",
    )
    address: str = spec_key(ADDRESS, "the rule that selects this node's cluster address")
    join: tuple[str, ...] = spec_key(
        JOIN,
        "how to find the servers: addresses, DNS names (SRV or A), or Consul cloud auto-join "
        "strings",
        (),
    )
    domain: str = spec_key(
        DOMAIN,
        "the DNS domain of Consul's names. It cannot be changed later. Do not use your "
        "website's domain, since its lookups would go to Consul",
        "consul",
    )
    datacenter: str = spec_key(DATACENTER, "the name of Consul's datacenter", "dc1")
    security: Literal["off"] | None = spec_key(
        OFF,
        "if omitted, Consul uses encryption and authentication with the keys in "
        "secrets.json. `off` disables both",
        None,
    )
    consul: Consul = spec_key(Consul, "how Consul is installed and run", Consul())
    swarm: Swarm = spec_key(Swarm, "whether the cluster uses Swarm mode or classic Swarm", Swarm())
    engine: Engine = spec_key(Engine, "options of the Docker Engine", Engine())
    kernel: Kernel = spec_key(Kernel, "kernel settings", Kernel())
    services: Literal["off"] | None = spec_key(
        OFF,
        "if omitted, containers that publish a port are registered as services in Consul. "
        "`off` disables this",
        None,
    )
    dns: Dns = spec_key(Dns, "DNS for clients outside the cluster", Dns())
    ports: Ports = spec_key(
        Ports, "firewall rules for published ports and for the cluster's own ports", Ports()
    )
    network: Network = spec_key(Network, "container traffic between the nodes", Network())
    machine: Literal["permanent", "disposable"] = spec_key(
        value_types.one_of("permanent", "disposable"),
        "the kind of worker. A `permanent` worker is expected to come back after an outage. "
        "A `disposable` worker belongs to an autoscaling group, and is removed when it "
        "disappears. Servers are always permanent",
        "permanent",
    )
    labels: Mapping[str, str] | None = spec_key(LABELS, "this node's labels in the Swarm", None)
    worker_labels: tuple[str, ...] = spec_key(
        ALLOWED_LABELS,
        "on servers: the labels that workers may assign to themselves. Append `:on:NODE` to "
        "allow a label on that node only. In a cluster file, it defaults to the file's "
        "`labels`",
        (),
    )
    balance: bool = spec_key(
        value_types.BOOLEAN,
        "on servers: whether to rebalance service tasks when nodes join or return",
        False,
    )
    disk: Disk = spec_key(Disk, "free space on Docker's disk", Disk())
    diagnose: Diagnose = spec_key(Diagnose, "settings for `nodeagent diagnose`", Diagnose())
    reaper: Reaper = spec_key(Reaper, "automatic removal of nodes that no longer exist", Reaper())
    updates: Updates = spec_key(Updates, "automatic rolling updates", Updates())
    backups: Backups = spec_key(Backups, "cluster backups, which the servers take", Backups())
    restore: Restore = spec_key(
        Restore, "the backup that a new cluster is restored from", Restore()
    )
    rehearsal: bool = spec_key(
        value_types.BOOLEAN,
        "set by `restore --rehearse`. Such a cluster contacts no node of the original "
        "cluster, takes no backups, and only reads from the backup storage",
        False,
    )
    rehearsal_isolation: bool = spec_key(
        value_types.BOOLEAN,
        "whether the containers of a rehearsal reach only its own nodes. "
        "`restore --rehearse --no-isolation` sets it to false",
        True,
    )
    agent: Agent = spec_key(
        Agent, "how new machines install nodeagent. Only `user-data` uses this section", Agent()
    )

    @property
    def is_secured(self) -> bool:
        """Whether Consul is encrypted and requires tokens."""
        return self.security is None

    @property
    def is_isolated(self) -> bool:
        """Whether this is a rehearsal whose containers must not reach other machines."""
        return self.rehearsal and self.rehearsal_isolation

    @property
    def majority(self) -> int:
        """How many servers make a quorum."""
        return majority(self.servers)

    @property
    def key_prefix(self) -> str:
        """The prefix of all of this cluster's keys in Consul's KV store."""
        return KEY_PREFIX.format(self.cluster)


def server_names(join: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses and DNS names among the entries of `join`.

    The others are Consul's cloud auto-join strings, which only Consul can resolve.
    """
    return tuple(entry for entry in join if not entry.startswith(AUTO_JOIN))
