"""Defines the spec: one node's desired state (`node.yaml`), or what all share (a cluster file).

The dataclasses below are the only definition of its keys. `reader.py` reads YAML by them,
json_schema.py and docs/spec.md are generated from them, and the rest of the program uses their
instances. To add a key, add a field: its type (`value_types.py`) says which values are allowed, its
description is what users read, and its default must keep the present behaviour of nodes that lack
the key. Then run `make schema reference`.

Reading is strict. An unknown or repeated key, or a value of the wrong type, is rejected, because a
mistake that passes here shows up only on a machine that has no console. All problems of a file are
reported at once.
"""

from __future__ import annotations

import dataclasses
import functools
import typing
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NewType, TypeVar

from nodeagent.core.durations import DAY_S
from nodeagent.core.errors import SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.consul.responses import majority
from nodeagent.machine.terminal import input_file
from nodeagent.spec import document, validate_engine_options, value_types
from nodeagent.spec.reader import Reader

Role = Literal["server", "worker"]
T = TypeVar("T")


def _key(
    kind: value_types.ValueType | type,
    doc: str,
    default: Any = dataclasses.MISSING,
    *,
    documented_default: str = "",
) -> Any:
    """Return a field for one key of the spec.

    `kind` is a dataclass if the key has a section of keys below it. `doc` says what the key is for.
    A key without a default has to be given. `documented_default` is what docs/spec.md shows, if a
    cluster file has another default than a node's spec.
    """
    metadata = {"kind": kind, "doc": doc, "documented_default": documented_default or default}
    return dataclasses.field(default=default, metadata=metadata)


_SECONDS_BY_UNIT = {
    "s": 1,
    "m": 60,
    "h": 3600,
    "d": DAY_S,
}


def _seconds(text: str) -> int:
    """Return a duration such as `12h` in seconds."""
    number = int(text[:-1])
    unit = text[-1]
    return number * _SECONDS_BY_UNIT[unit]


# In a node's spec, the default image stays that of the first release: if it changed, an upgrade of
# the agent would replace every Consul. In a cluster file the default is the new image, because new
# machines are created from that file and get the image's name in their spec. Consul's Community
# Edition gets fixes only in its newest version.
FIRST_CONSUL_IMAGE = "hashicorp/consul:1.21"
NEW_CONSUL_IMAGE = "hashicorp/consul:2.1"


@frozen_dataclass(kw_only=True)
class Consul:
    """Where Consul comes from and how it runs."""

    # `unit` never appears in a file: agent/steps/consul/unit_or_container.py substitutes it for
    # `container` on a node where systemd runs the program from the image.
    runtime: Literal["container", "binary", "unit"] = _key(
        value_types.one_of("container", "binary"),
        "where Consul's program comes from. container: from the container image `image`; systemd "
        "runs it directly, except in a classic Swarm, where it runs in a container. binary: from "
        "the file `archive`",
        "container",
    )
    image: str = _key(
        value_types.IMAGE,
        "the image with Consul. `bootstrap` and `user-data` write it into each node's spec; a "
        f"node.yaml that lacks it keeps the image of release 0.1.0, {FIRST_CONSUL_IMAGE}",
        FIRST_CONSUL_IMAGE,
        documented_default=NEW_CONSUL_IMAGE,
    )
    archive: str | None = _key(
        value_types.LOCATION,
        "instead of the registry: a `docker save` file with the image; for runtime binary, the "
        "program or the .zip that holds it",
        None,
    )
    sha256: str | None = _key(
        value_types.SHA256,
        "the archive's digest; without `archive`, it comes from a server that has it, or else "
        "from the registry",
        None,
    )
    port_offset: int | None = _key(
        value_types.integer(1000, 9999),
        "added to all of Consul's ports, where another Consul has the usual ones; the same on all "
        "nodes, from their installation on; with a Consul before 1.14, the image's tag or the "
        "archive's name must include the version, as consul_1.8.7 does",
        None,
    )
    certificate_lifetime: str = _key(
        value_types.DURATION,
        "how long a server's certificate is valid; renewed at half of it",
        "30d",
    )

    @property
    def certificate_lifetime_s(self) -> int:
        return _seconds(self.certificate_lifetime)


@frozen_dataclass(kw_only=True)
class Swarm:
    """Which kind of Swarm, and where the containers of a classic one come from."""

    mode: Literal["auto", "classic", "native"] = _key(
        value_types.ValueType("auto, classic or native", {"enum": ["auto", "classic", "native"]}),
        "the Engine's own Swarm, or classic Swarm in containers; auto: classic on an Engine of "
        "20.10 that can keep its networks in Consul, else native",
        "auto",
    )
    image: str = _key(value_types.IMAGE, "classic Swarm's image", "swarm:1.2.9")
    archive: str | None = _key(
        value_types.LOCATION, "instead of the registry: a `docker save` file with that image", None
    )
    sha256: str | None = _key(value_types.SHA256, "the archive's digest", None)


@frozen_dataclass(kw_only=True)
class Log:
    """The log driver of containers that name none themselves."""

    driver: Literal["json-file", "local"] = _key(
        value_types.one_of("json-file", "local"), "the Engine's log-driver", "json-file"
    )
    max_size: str = _key(value_types.SIZE, "size at which a log file is rotated", "10m")
    max_file: int = _key(value_types.integer(2, 1000), "how many rotated files are kept", 10)


@frozen_dataclass(kw_only=True)
class Engine:
    """Options of the Docker Engine."""

    log: Log | None = _key(
        Log,
        "log driver and rotation; left out, 10 files of 10m, unless `options` has log-driver or "
        "log-opts, or the Engine's own configuration names a driver",
        None,
    )
    options: Mapping[str, Any] | None = _key(
        value_types.OPTIONS,
        "further keys of daemon.json, as YAML or pasted as JSON. data-root and storage-driver are "
        "set only on an Engine that holds no data or has these values, and are never removed. "
        "These are refused, unless they have the Engine's default value: "
        f"{', '.join(validate_engine_options.FORBIDDEN_OPTIONS)}",
        None,
    )


@frozen_dataclass(kw_only=True)
class Kernel:
    """Settings of the kernel."""

    memory_accounting: bool = _key(
        value_types.BOOLEAN,
        "enable accounting of containers' memory and swap; false: leave that alone",
        True,
    )
    reboot: Literal["once", "never"] = _key(
        value_types.one_of("once", "never"),
        "whether this machine may be rebooted, once, if the kernel needs it",
        "once",
    )


@frozen_dataclass(kw_only=True)
class Dns:
    """Which machines outside the cluster can resolve its names."""

    clients: tuple[str, ...] = _key(
        value_types.NETWORKS,
        "networks from which this node answers queries for names in Consul's domain, at port 8600 "
        "of its cluster address",
        (),
    )


@frozen_dataclass(kw_only=True)
class Ports:
    """Who reaches the ports that containers publish, and the cluster's own."""

    public: tuple[str, ...] | None = _key(
        value_types.PORTS,
        "the ports that everybody reaches; all others answer only the cluster's machines and "
        "`networks`; left out, everybody reaches all",
        None,
    )
    networks: tuple[str, ...] = _key(
        value_types.ANY_NETWORKS, "further networks whose machines reach all of them", ()
    )
    cluster: Literal["open", "closed"] | None = _key(
        value_types.one_of("open", "closed"),
        "the ports of Consul, the Swarm and the agent; closed: they answer only the cluster's "
        "nodes; left out, they are open, but `bootstrap` closes them on public addresses",
        None,
    )

    @property
    def is_cluster_closed(self) -> bool:
        return self.cluster == "closed"


@frozen_dataclass(kw_only=True)
class Diagnose:
    """Settings of `nodeagent diagnose` on this node."""

    mute: tuple[str, ...] = _key(
        value_types.MUTE, "checks to ignore, by id or pattern: their findings are only counted", ()
    )


@frozen_dataclass(kw_only=True)
class Reaper:
    """When a machine that is gone for good is taken out of the cluster."""

    after: str = _key(
        value_types.GRACE,
        "how long it must have been gone without interruption; never: it stays",
        "24h",
    )
    evidence: str | None = _key(
        value_types.PROGRAM,
        "a program on the servers that is run with the node's name, and exits 0 when the provider "
        "says that the machine is gone; without it, the provider is not asked",
        None,
    )

    @property
    def after_s(self) -> int | None:
        """Return `after` in seconds; None for never."""
        return None if self.after == "never" else _seconds(self.after)


@frozen_dataclass(kw_only=True)
class Disk:
    """The disk on which the Engine keeps its images."""

    keep_free: str = _key(
        value_types.PERCENTAGE,
        "when less than this is free, images that services no longer use are removed; "
        "never: they stay",
        "20%",
    )

    @property
    def free_share(self) -> float:
        """Return `keep_free` as a fraction; 0 for never."""
        return 0.0 if self.keep_free == "never" else int(self.keep_free[:-1]) / 100


@frozen_dataclass(kw_only=True)
class Updates:
    """What the cluster updates by itself, one node at a time; nothing without a window."""

    window: str | None = _key(
        value_types.WINDOW,
        "when the update of a node may begin; never: only on request, with "
        "`nodeagent update --now`",
        None,
    )
    packages: tuple[str, ...] = _key(
        value_types.UPDATES,
        "which updates: security (the distribution's security updates), engine (the Engine's and "
        "containerd's packages), consul (its image, pulled again), nodeagent (the newest release "
        "on any server)",
        ("security",),
    )
    engine: int | None = _key(
        value_types.integer(20, 999),
        "the major version to update the Engine to, such as 29; without it, the installed one",
        None,
    )
    reboot: Literal["needed", "never"] = _key(
        value_types.one_of("needed", "never"),
        "whether a machine is rebooted when an update needs it",
        "needed",
    )


@frozen_dataclass(kw_only=True)
class Backups:
    """The backups that the servers take of the cluster."""

    every: str = _key(
        value_types.PERIOD, "how often a backup is taken; never: only on request", "1h"
    )
    size: str = _key(
        value_types.SIZE, "how much of a node's disk all backups together may use", "1g"
    )
    before: str | None = _key(
        value_types.COMMAND,
        "a shell command that runs on the server before each backup, in an empty directory; the "
        "files that it leaves there are in the backup",
        None,
    )
    send: str | None = _key(
        value_types.COMMAND,
        "a shell command that copies each backup off the cluster; the backup's path is $1",
        None,
    )

    @property
    def every_s(self) -> int:
        """Return `every` in seconds; 0 for never."""
        return 0 if self.every == "never" else _seconds(self.every)

    @property
    def size_bytes(self) -> int:
        return int(self.size[:-1]) << {"k": 10, "m": 20, "g": 30}[self.size[-1]]


@frozen_dataclass(kw_only=True)
class Restore:
    """The backup from which new servers restore the cluster; running servers ignore it."""

    archive: str | None = _key(value_types.LOCATION, "the backup's file", None)
    sha256: str | None = _key(
        value_types.SHA256,
        "its digest, which user-data adds; without `archive`, it comes from a server that has it",
        None,
    )


@frozen_dataclass(kw_only=True)
class Agent:
    """Where a new machine gets nodeagent from; if nothing is set, it is baked into the image."""

    url: str | None = _key(value_types.LOCATION, "the self-contained file of a release", None)
    sha256: str | None = _key(
        value_types.SHA256,
        "that file's digest; without it, user-data gets it from the file; without `url`, the "
        "servers that `join` names are asked for the file",
        None,
    )
    package: str | None = _key(value_types.REQUIREMENT, "a requirement for a package index", None)
    index: str | None = _key(value_types.LOCATION, "a package index other than pip's own", None)


@frozen_dataclass(kw_only=True)
class Cluster:
    """What all nodes of a cluster share: a cluster file."""

    cluster: str = _key(value_types.NAME, "the cluster's name")
    servers: int = _key(
        value_types.integer(1, 9), "how many servers there are; a majority is the quorum"
    )
    address: str = _key(value_types.ADDRESS, "this node's cluster address")
    join: tuple[str, ...] = _key(
        value_types.JOIN,
        "where the servers are: addresses, DNS names (SRV or A), or Consul cloud auto-join strings",
        (),
    )
    domain: str = _key(value_types.DOMAIN, "Consul's DNS domain", "consul")
    datacenter: str = _key(value_types.DATACENTER, "Consul's datacenter", "dc1")
    security: Literal["off"] | None = _key(
        value_types.OFF,
        "left out, Consul is encrypted and authenticated with the keys of secrets.json; off: it "
        "is neither",
        None,
    )
    consul: Consul = _key(Consul, "where Consul comes from and how it runs", Consul())
    swarm: Swarm = _key(Swarm, "which of the two kinds of Swarm", Swarm())
    engine: Engine = _key(Engine, "options of your Docker Engine", Engine())
    kernel: Kernel = _key(Kernel, "settings of the kernel", Kernel())
    services: Literal["off"] | None = _key(
        value_types.OFF,
        "left out, containers that publish a port are services in Consul; off: they are not",
        None,
    )
    dns: Dns = _key(Dns, "who outside the cluster can resolve its names", Dns())
    ports: Ports = _key(Ports, "who reaches published ports, and the cluster's own", Ports())
    machine: Literal["permanent", "disposable"] = _key(
        value_types.one_of("permanent", "disposable"),
        "the kind of worker; permanent: it is expected to come back; disposable: one of a group "
        "that grows and shrinks, and is removed when it is gone. Servers are permanent",
        "permanent",
    )
    labels: Mapping[str, str] | None = _key(
        value_types.LABELS, "this node's labels in the Swarm", None
    )
    worker_labels: tuple[str, ...] = _key(
        value_types.ALLOWED_LABELS,
        "on servers: the labels that workers may give themselves, with `:on:NODE` only that "
        "one; a cluster file without it means its `labels`",
        (),
    )
    balance: bool = _key(
        value_types.BOOLEAN,
        "on servers: rebalance the tasks of services when nodes join or return",
        False,
    )
    disk: Disk = _key(Disk, "free space on the Engine's disk", Disk())
    diagnose: Diagnose = _key(Diagnose, "settings of nodeagent diagnose", Diagnose())
    reaper: Reaper = _key(Reaper, "when a machine is taken out of the cluster", Reaper())
    updates: Updates = _key(Updates, "what the cluster updates by itself, and when", Updates())
    backups: Backups = _key(Backups, "the cluster's backups", Backups())
    restore: Restore = _key(Restore, "the backup that a new cluster is restored from", Restore())
    agent: Agent = _key(Agent, "how new machines get nodeagent (used by user-data only)", Agent())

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


@frozen_dataclass(kw_only=True)
class Spec(Cluster):
    """The desired state of one node (`node.yaml`): the cluster's settings, and the node's role."""

    role: Role = _key(
        value_types.ROLE, "what this node is; manager means server; a cluster file has none"
    )

    def with_consul_under_systemd(self) -> Spec:
        """Return the spec of a node on which systemd runs the program of Consul's image."""
        if self.consul.runtime != "container":
            return self
        return replace(self, consul=replace(self.consul, runtime="unit"))

    @property
    def is_server(self) -> bool:
        return self.role == "server"

    @property
    def is_disposable(self) -> bool:
        return self.machine == "disposable" and not self.is_server


def load(path: Path, as_: type[T], default_image: str = NEW_CONSUL_IMAGE) -> T:
    """Read a `Spec` or `Cluster` from a YAML file; `-` is standard input.

    Raises SpecError with all problems of the file, each with its line.
    """
    text = document.read(path)
    kind: Any = as_  # mypy does not consider a type hashable
    return typing.cast(T, _parse_cached(text, input_file.display_name(path), kind, default_image))


def parse(text: str, file: str, as_: type[T], default_image: str = NEW_CONSUL_IMAGE) -> T:
    """Read a `Spec` or `Cluster` from YAML text; `file` is its name for error messages.

    `default_image` is for a cluster file that names no image of Consul.
    Raises SpecError with all problems of the text, each with its line.
    """
    return parse_with(Reader(file), text, as_, default_image)


def parse_with(reader: Reader, text: str, as_: type[T], default_image: str) -> T:
    """Like `parse`, with a new reader that the caller can then ask for the lines of keys."""
    try:
        result = reader.read(text, as_)
        _check_log_options(reader)
        if result is not None:
            _cross_check(result, reader.add_problem)
    except SpecError as error:
        reader.problems += error.problems
    if reader.problems:
        raise SpecError(tuple(reader.problems))
    if as_ is Cluster and "consul.image" not in reader.lines:
        result = with_consul_image(result, default_image)
    if as_ is Cluster and "worker_labels" not in reader.lines:
        result = _with_worker_labels(result)
    return typing.cast(T, result)


_parse_cached = functools.lru_cache(maxsize=2)(parse)  # the agent reads the same text each round


def with_consul_image(cluster: Cluster, image: str) -> Cluster:
    """Return the cluster with this Consul image, unless it gets its image from an archive."""
    if cluster.consul.archive:
        return cluster
    consul = dataclasses.replace(cluster.consul, image=image)
    return dataclasses.replace(cluster, consul=consul)


def for_role(cluster: Cluster, role: Role) -> Spec:
    """Return the spec of a node with this role.

    A worker gets neither of the owner's commands: it never runs them, and they may have a password.
    """
    values = {field.name: getattr(cluster, field.name) for field in dataclasses.fields(Cluster)}
    if role == "worker":
        values["backups"] = dataclasses.replace(cluster.backups, before=None, send=None)
    return Spec(**values, role=role)


def _with_worker_labels(cluster: Cluster) -> Cluster:
    """Return the cluster with its own `labels` as the ones that workers may give themselves."""
    return dataclasses.replace(cluster, worker_labels=allowed_labels(cluster.labels))


def allowed_labels(labels: Mapping[str, str] | None) -> tuple[str, ...]:
    """Return the entries of `worker_labels` that allow a worker these labels."""
    allowed = []
    for name, value in (labels or {}).items():
        allowed.append(name if value == value_types.METADATA_REGION else f"{name}={value}")
    return tuple(allowed)


def _check_log_options(reader: Reader) -> None:
    """Check that logging is configured in one place, also in a text that has other problems."""
    if "engine.log" not in reader.sections:
        return
    hint = f"keep one of the two; engine.log is on line {reader.lines['engine.log']}"
    for key in validate_engine_options.LOG_OPTIONS:
        if key in reader.engine_options:
            line = reader.lines[f"engine.options.{key}"]
            reader.add_problem("engine.options", f"{key} contradicts engine.log", hint, line)


AddProblem = Callable[[str, str, str], None]  # takes a key's path, a message and a hint


def _cross_check(spec: Any, add_problem: AddProblem) -> None:
    """Check the rules of a `Spec` or a `Cluster` that involve more than one key."""
    role = getattr(spec, "role", "server")
    if not spec.join and role == "worker":
        hint = "list their addresses or a DNS name"
        add_problem("join", "found nothing; the servers cannot be found", hint)
    # Servers give new machines the archive of Consul's image, so its digest is enough.
    is_image = spec.consul.runtime == "container"
    _check_archive("consul", spec.consul, add_problem, is_served_by_servers=is_image)
    _check_archive("swarm", spec.swarm, add_problem, is_served_by_servers=False)
    if isinstance(spec, Spec):
        _check_archive("restore", spec.restore, add_problem, is_served_by_servers=True)
    if spec.swarm.mode == "classic" and not spec.is_secured:
        hint = "the Engine's port opens with mutual TLS or not at all: leave `security` out"
        add_problem("swarm.mode", "is classic, which needs security", hint)
    if spec.consul.port_offset and spec.swarm.mode != "native":
        hint = "a classic Swarm expects Consul on the usual port: add `swarm: {mode: native}`"
        add_problem("consul.port_offset", "needs a native Swarm", hint)
    _check_agent(spec.agent, spec.join, add_problem)
    if spec.ports.networks and spec.ports.public is None:
        hint = "list the ports that everybody is to reach, or write `public: []` for none"
        add_problem("ports", "needs ports.public", hint)
    if spec.ports.is_cluster_closed:
        _check_closed_ports(spec, add_problem)
    if spec.updates != Updates() and spec.updates.window is None:
        hint = "give the hours in which nodes may be updated, such as 02:00-05:00, or never"
        add_problem("updates", "needs updates.window", hint)


def _check_closed_ports(spec: Cluster, add_problem: AddProblem) -> None:
    """Check that a new machine can port-knock: it needs the gossip key and a server's address."""
    if not spec.is_secured:
        hint = "nodes prove themselves by the gossip key: leave `security` out"
        add_problem("ports.cluster", "is closed, which needs security", hint)
    if spec.join and not server_names(spec.join):
        hint = "add a server's address or DNS name to `join`"
        add_problem("ports.cluster", "is closed, and only Consul can resolve `join`", hint)


def _check_archive(
    section: str,
    source: Consul | Swarm | Restore,
    add_problem: AddProblem,
    *,
    is_served_by_servers: bool,
) -> None:
    """Check that an archive has a digest, and a digest an archive unless the servers serve it."""
    if source.archive and not source.sha256:
        hint = f"sha256sum {source.archive}"
        add_problem(f"{section}.archive", f"needs {section}.sha256 as well", hint)
    if source.sha256 and not source.archive and not is_served_by_servers:
        hint = "name the file it belongs to"
        add_problem(f"{section}.sha256", f"needs {section}.archive as well", hint)


def _check_agent(agent: Agent, join: tuple[str, ...], add_problem: AddProblem) -> None:
    """Check that there is one source for nodeagent, and all that it needs."""
    if (agent.url or agent.sha256) and agent.package:
        file_key = "url" if agent.url else "sha256"
        add_problem("agent", f"both {file_key} and package are given", "keep one")
    is_file_from_servers = bool(agent.sha256) and not agent.url
    if is_file_from_servers and not server_names(join):
        hint = "name a server there, or the file's url here"
        add_problem("agent.sha256", "needs a server in `join` that gives the file", hint)
    if agent.index and not agent.package:
        add_problem("agent.index", "needs agent.package as well", "name what to install from it")


def server_names(join: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses and DNS names among the entries of `join`.

    The others are Consul's cloud auto-join strings, which only Consul can resolve.
    """
    return tuple(entry for entry in join if not entry.startswith(value_types.AUTO_JOIN))


def dump(spec: Any) -> dict[str, Any]:
    """Return a spec, or a section of one, as plain data.

    Defaults are left out. `parse` reads the rest back to the same spec.
    """
    data = {}
    for field in dataclasses.fields(spec):
        value = getattr(spec, field.name)
        if value == field.default:
            continue
        if dataclasses.is_dataclass(value):
            data[field.name] = dump(value)
        else:
            data[field.name] = tuple_as_list(value)
    return data


def tuple_as_list(value: Any) -> Any:
    """Convert a tuple to a list for YAML and JSON; return any other value unchanged."""
    return list(value) if isinstance(value, tuple) else value


#: A spec with everything filled in that node.yaml leaves to the machine: its address, the
#: provider's metadata, and what runs its Consul. Steps take this type, and
#: `agent/steps/node/resolve_spec.py` returns it.
NodeSpec = NewType("NodeSpec", Spec)
