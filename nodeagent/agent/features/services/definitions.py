"""Decides which ports of a container become Consul services, and defines those services.

Names, tags and checks can be set with the environment variables and labels that Registrator
accepts, so files written for Registrator work unchanged:
https://gliderlabs.github.io/registrator/latest/user/services/
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.core.redaction import redact
from nodeagent.machine.docker.containers import SETTING_PREFIX, PublishedPort, RunningContainer
from nodeagent.machine.model import (
    CONTAINER_ID_PREFIX,
    DEFINITION_DIGEST_KEY,
    INGRESS_ID_PREFIX,
    RESERVED_SERVICE_NAMES,
    JsonObject,
)

MAX_NAME_LENGTH = 63  # that of a DNS label
# A valid service name. Underscores and dots are allowed for clients of Consul's API, which cannot
# address a name with a misplaced slash.
NAME = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.-]{{0,{MAX_NAME_LENGTH - 1}}}")
# Consul's limits on metadata. It accepts any tag, and sends all tags to every client that lists
# services.
META_KEY = re.compile(r"(?!consul-)[A-Za-z0-9_-]{1,128}")
MAX_META = 60
MAX_TAGS = 60
MAX_VALUE_BYTES = 512  # of a tag, and of a value of the metadata

DEFAULT_INTERVAL = "10s"  # for a check whose settings specify none
# The interval of the TCP check on a port. A stopped container is noticed without this check, as
# long as the agent is running.
PORT_INTERVAL = "30s"
PORT_TIMEOUT = "5s"
# The TTL of the check that mirrors a HEALTHCHECK, which must never expire. Every change is sent to
# Consul, and a stopped agent does not mean that the container is unhealthy.
ENDLESS_TTL = "87600h"
# A path has to begin with a slash, which ends the authority of a URL. A path that Go's net/url
# would reject is also invalid, because the check could never pass.
PATH = re.compile(r"/(?:[!-$&-~]|%[0-9A-Fa-f]{2}){0,1023}")
METHODS = ("GET", "HEAD", "OPTIONS")
STATUSES = ("passing", "warning", "critical")
# Durations in Go's format, such as 1m30s. Go accepts up to 292 years.
DURATION = re.compile(r"(?:[0-9]{1,9}(?:\.[0-9]{1,9})?(?:ms|s|m|h))+")
DURATION_PART = re.compile(r"([0-9.]+)(ms|s|m|h)")
UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
MAX_DURATION_S = 366 * DAY_S

#: The settings that define a check. Registrator's `check_script` and `check_cmd` are not supported.
CHECK_SETTINGS = (
    *("check_http", "check_http_method", "check_https", "check_https_method", "check_tcp"),
    *("check_grpc", "check_grpc_use_tls", "check_tls_skip_verify"),
    *("check_interval", "check_timeout", "check_ttl", "check_initial_status"),
)

Settings = Mapping[str, str]  # by their lower-case names without SERVICE_


@frozen_dataclass
class PublishedService:
    """A service as it is to be registered in Consul."""

    id: str
    endpoint: str  # ip:port by which others reach it
    definition: JsonObject  # for Consul's API, without the checks that `registration` adds
    health: str  # passing | critical, by the container's HEALTHCHECK; "" if that does not count
    is_probed: bool  # it has a check that its port is open
    # Whether its checks should pass, as far as the Engine knows. False if it has a check of its
    # own, whose result only Consul knows.
    is_healthy: bool
    is_ingress: bool = False  # published by the routing mesh: see ingress.py

    @property
    def name(self) -> str:
        return str(self.definition["Name"])

    @property
    def digest(self) -> str:
        return str(self.definition["Meta"][DEFINITION_DIGEST_KEY])

    def registration(self, serial: int, *, is_open: bool) -> JsonObject:
        """Return the body of the request that registers the service.

        Consul keeps the status of a check whose id it already knows (consul agent/agent.go,
        `addServiceInternal`). So the checks whose status is set here are given a new id, derived
        from `serial`.
        """
        checks = []
        if self.health:
            checks.append({"Name": "HEALTHCHECK", "TTL": ENDLESS_TTL, "Status": self.health})
        if self.is_probed:
            status = "passing" if is_open else "critical"
            port = {"TCP": self.endpoint, "Interval": PORT_INTERVAL, "Timeout": PORT_TIMEOUT}
            checks.append({"Name": "port", **port, "Status": status})
        for check in checks:
            check["CheckID"] = f"{self.id}:{check['Name']}:{serial}"
        return {**self.definition, "Checks": [*self.definition["Checks"], *checks]}


@frozen_dataclass
class ContainerServices:
    """The services of one container."""

    services: tuple[PublishedService, ...]
    warnings: tuple[tuple[str, str], ...]  # for each setting that is ignored: the effect, and why


@functools.lru_cache(maxsize=4096)  # an event of one container causes all to be evaluated
def derive_services(
    container: RunningContainer, node_address: str, token_digest: str = ""
) -> ContainerServices:
    """Return the services of a container.

    The container's settings can exclude a port, and the names of the cluster's own services are
    reserved. `token_digest` identifies this node's ACL token: when the token changes, all services
    are registered again.
    """
    services = []
    warnings = []
    for port in container.ports:
        settings = _port_settings(container, port.container_port)
        name = _service_name(container, port, settings)
        if settings.get("ignore") or name.lower() in RESERVED_SERVICE_NAMES:  # Consul ignores case
            continue
        subject = f"port {port.container_port} of {container.name} is"
        if not NAME.fullmatch(name):
            reason = (
                f"its name must consist of at most {MAX_NAME_LENGTH} letters, digits and hyphens; "
                f"set it with SERVICE_{port.container_port}_NAME"
            )
            warnings.append((f"{subject} not in Consul", reason))
            continue
        endpoint = f"{port.address or node_address}:{port.port}"
        check: JsonObject = {}
        try:
            check = _check_from_settings(settings, endpoint)
        except ValueError as error:
            warnings.append((f"{subject} in Consul without the check that it asks for", str(error)))
        tags = _requested_tags(settings)
        valid_tags = [tag for tag in tags if _is_valid_tag(tag)][:MAX_TAGS]
        if valid_tags != tags:
            reason = f"the limit is {MAX_TAGS} tags of {MAX_VALUE_BYTES} printable bytes each"
            warnings.append((f"{subject} in Consul without some of its tags", reason))
        services.append(
            _build_service(container, port, name, valid_tags, endpoint, check, token_digest)
        )
    return ContainerServices(tuple(services), tuple(warnings))


def _build_service(
    container: RunningContainer,
    port: PublishedPort,
    name: str,
    tags: list[str],
    endpoint: str,
    check: JsonObject,
    token_digest: str,
) -> PublishedService:
    """Return the service of one port; `check` is the one that its settings ask for, if any."""
    prefix = INGRESS_ID_PREFIX if container.is_ingress else CONTAINER_ID_PREFIX
    id_ = f"{prefix}{container.name}:{port.container_port}"
    if port.protocol != "tcp":
        id_ += f":{port.protocol}"
        tags = [*tags, port.protocol]
    health = ""
    if container.health and not check:
        health = "passing" if container.health == "healthy" else "critical"
    definition: JsonObject = {
        "ID": id_,
        "Name": name,
        "Address": endpoint.partition(":")[0],
        "Port": port.port,
        "Tags": tags,
        "Meta": _service_meta(container, port.container_port),
        "Checks": [check] if check else [],
    }
    text = json.dumps([definition, health, token_digest], sort_keys=True)
    definition["Meta"][DEFINITION_DIGEST_KEY] = hashlib.sha256(text.encode()).hexdigest()[:16]
    return PublishedService(
        id=id_,
        endpoint=endpoint,
        definition=definition,
        health=health,
        is_probed=port.protocol == "tcp" and not check,
        is_healthy=health != "critical" and not check,
        is_ingress=container.is_ingress,
    )


# -- Names, tags and metadata


def _port_settings(container: RunningContainer, port: int) -> dict[str, str]:
    """Return the settings for one port, by their lower-case names without SERVICE_.

    SERVICE_80_NAME applies to port 80 only, and overrides SERVICE_NAME. Labels override environment
    variables.
    """
    for_all: dict[str, str] = {}
    for_port: dict[str, str] = {}
    for key, value in (*container.variables, *container.labels):
        name, number = parse_setting_key(key)
        if not number:
            for_all[name] = value
        elif int(number) == port:
            for_port[name] = value
    return {**for_all, **for_port, "is_named": "yes" if "name" in for_port else ""}


def parse_setting_key(key: str) -> tuple[str, str]:
    """Return `name` and `80` for SERVICE_80_NAME."""
    name = key.removeprefix(SETTING_PREFIX).lower()
    number, _, name_for_port = name.partition("_")
    if re.fullmatch("[0-9]{1,5}", number) and name_for_port:
        return name_for_port, number
    return name, ""


def is_known_setting(name: str) -> bool:
    """Whether a setting has a meaning for nodeagent or for Registrator."""
    return name in ("name", "tags", "id", "ignore") or name.startswith("check_")


def is_for_catalogue(key: str, value: str, *, is_label: bool) -> bool:
    """Whether a `SERVICE_` variable or label goes into a registration, which all nodes read."""
    name, _ = parse_setting_key(key)
    if is_known_setting(name):
        return name in ("name", "tags", "ignore", *CHECK_SETTINGS)
    pair = f"{name}={value}"
    return is_label and redact(pair) == pair


def _service_name(container: RunningContainer, port: PublishedPort, settings: Settings) -> str:
    """Return the service's name: `web`, or `web-80` if the container has several ports.

    Without a setting it is the name of the Swarm service, or the last part of the image's name.
    """
    name = settings.get("name")
    if not name:
        image = container.image.rpartition("/")[2]
        default = container.service or re.split("[:@]", image)[0]
        name = re.sub("[^A-Za-z0-9-]", "-", default)  # what DNS allows
    if len(container.ports) > 1 and not settings["is_named"]:
        return f"{name}-{port.container_port}"
    return name


def _requested_tags(settings: Settings) -> list[str]:
    tags = re.split(r"(?<!\\),", settings.get("tags", ""))
    return [tag.replace("\\,", ",") for tag in tags if tag]


def _is_valid_tag(tag: str) -> bool:
    return tag.isprintable() and len(tag.encode()) <= MAX_VALUE_BYTES


def _service_meta(container: RunningContainer, port: int) -> dict[str, str]:
    """Return the service's metadata: the container's identity, and its other SERVICE_ labels.

    Environment variables are left out. They may contain secrets, under names such as
    SERVICE_PASSWORD, and anyone who can reach Consul can read the metadata.
    """
    meta = {
        "container": "" if container.is_ingress else container.name,
        "image": container.image.partition("@")[0],
        "swarm_service": container.service,
        "swarm_slot": container.slot,
    }
    for name, value in _metadata_labels(container.labels, port):
        if META_KEY.fullmatch(name) and len(meta) < MAX_META:
            meta.setdefault(name, value)
    return {name: _truncate(value) for name, value in meta.items() if value}


def _truncate(value: str) -> str:
    """Return as much of a text as Consul accepts, without splitting a character."""
    return value.encode(errors="ignore")[:MAX_VALUE_BYTES].decode(errors="ignore")


def _metadata_labels(labels: Iterable[tuple[str, str]], port: int) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each label for this port that is not a known setting."""
    for key, value in labels:
        name, number = parse_setting_key(key)
        is_metadata = not is_known_setting(name) and is_for_catalogue(key, value, is_label=True)
        if is_metadata and number in ("", str(port)):
            yield name, value


# -- Health checks


def _check_from_settings(settings: Settings, endpoint: str) -> JsonObject:
    """Return the Consul check that the settings ask for; {} if they ask for none.

    `endpoint` is the container's own ip:port. Raises ValueError with the name of an invalid
    setting.

    Consul runs the check as root on this machine, and stores its output in the catalogue, which
    every node can read. The settings can come from any image, so they are untrusted. Therefore a
    check connects only to the container's own port, and only with requests that change nothing.

    The response can still redirect Consul elsewhere, and older versions always follow redirects
    (1.8 rejects `DisableRedirects`, which exists since 1.9.17). So only the response's status and
    last byte are stored, which is the least that Consul allows. nodeagent-consul.service contains
    the other measures that keep Consul away from the metadata service.
    """
    check = _probe_definition(settings, endpoint)
    if check:
        check["Interval"] = _duration(settings, "check_interval") or DEFAULT_INTERVAL
        timeout = _duration(settings, "check_timeout")
        if timeout:
            check["Timeout"] = timeout
    elif settings.get("check_ttl"):
        check = {"TTL": _duration(settings, "check_ttl")}
    if check and settings.get("check_initial_status"):
        check["Status"] = _one_of(STATUSES, settings, "check_initial_status")
    return check


def _probe_definition(settings: Settings, endpoint: str) -> JsonObject:
    """Return the definition of the HTTP, TCP or gRPC request; {} if there is none."""
    for scheme in ("http", "https"):
        path = settings.get(f"check_{scheme}")
        if not path:
            continue
        if not PATH.fullmatch(path):
            raise ValueError(f"{_full_name(f'check_{scheme}')} has to be a path, such as /health")
        method = "GET"
        if settings.get(f"check_{scheme}_method"):
            method = _one_of(METHODS, settings, f"check_{scheme}_method")
        check = {"HTTP": f"{scheme}://{endpoint}{path}", "Method": method, "OutputMaxSize": 1}
        # A certificate is issued for the service's name, but the check connects to an IP address.
        return {**check, "TLSSkipVerify": True} if scheme == "https" else check
    if settings.get("check_tcp"):
        return {"TCP": endpoint}
    if settings.get("check_grpc"):
        return {
            "GRPC": endpoint,
            "GRPCUseTLS": bool(settings.get("check_grpc_use_tls")),
            "TLSSkipVerify": bool(settings.get("check_tls_skip_verify")),
        }
    return {}


def _one_of(allowed: tuple[str, ...], settings: Settings, name: str) -> str:
    """Return the value of a setting; raises ValueError if it is not allowed."""
    value = settings[name]
    if value not in allowed:
        raise ValueError(f"{_full_name(name)} has to be one of {', '.join(allowed)}")
    return value


def _duration(settings: Settings, name: str) -> str:
    """Return a duration as it was given, or "" if it is not set; raises ValueError."""
    text = settings.get(name, "")
    if not text:
        return ""
    seconds = 0.0
    if DURATION.fullmatch(text):
        for number, unit in DURATION_PART.findall(text):
            seconds += float(number) * UNITS_S[unit]
    if not 0 < seconds <= MAX_DURATION_S:
        raise ValueError(f"{_full_name(name)} has to be a duration, such as 10s or 1m30s")
    return text


def _full_name(name: str) -> str:
    return f"SERVICE_{name.upper()}"
