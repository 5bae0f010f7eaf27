"""Facts about the running Engine, and about what it depends on: iptables, bridges and DNS.

No source here touches the Engine's socket while its unit is inactive, because systemd would then
start the Engine. Such a source returns an empty value instead. The Engine's configuration, which
can be read while it is down, is in config_facts.py.
"""

from __future__ import annotations

import ipaddress
import re
import urllib.parse
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from nodeagent.agent.steps.engine.engine_state import ROUTINE_LOG_LINE, STARTUP_LINE
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.collect import Context, FactSource, retry_on_timeout
from nodeagent.diagnose.engine.config_facts import (
    daemon_options,
    data_root,
)
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.network import firewall_rules
from nodeagent.machine.docker.dockerd_command_line import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import JsonObject, effective_options
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.spec.daemon_json_merge import Options

SOCKET = f"unix:{paths.ENGINE_SOCKET}:"
PING_TIMEOUT_S = 1.1  # longer than a busy machine needs: a slower Engine counts as hung
CALL_TIMEOUT_S = 0.6
DNS_TIMEOUT_S = 0.35
JOURNAL_LINES = 200
MAX_LINES = 60  # of the Engine's log
MAX_CHARACTERS = 400  # of each of these lines
MAX_INSPECTED = 5  # containers, each with a call of its own
MAX_DNS_SERVERS = 2  # each may be queried twice
MAX_RULES = 50
MAX_LOGS = 3
PROXY_PORTS = {"https": 443, "socks5": 1080}  # by the scheme of a URL without a port
BIG_LOG_BYTES = 1 << 30
STARTING_LINES = ("Starting docker.service", "Starting Docker ")  # as systemd logs it
FAILED_LINE = "docker.service: Failed with result"
TOKEN_VARIABLE = CONSUL_TOKEN_VARIABLE  # the checks import it from here


def query_engine(context: Context, path: str, timeout_s: float = CALL_TIMEOUT_S) -> Any:
    """Return the body of the Engine's answer; raises HostError for any status but 200.

    It also does while the Engine's unit is inactive, which a connection would start.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        raise HostError("ask", "the Docker Engine", "it does not run")
    answer = context.probes.get(f"{SOCKET}{path}", timeout_s=timeout_s)
    if answer.status != 200:
        cause = f"status {answer.status}: {answer.body}"
        raise HostError("ask the Engine for", path, shorten(cause, 200))
    return answer.body


def networks_with_driver(
    context: Context, driver: str, timeout_s: float
) -> list[JsonObject] | None:
    """Return the Engine's networks of one driver; None where it does not list them."""
    if not context.is_active(paths.ENGINE_UNIT):
        return None
    path = f"/networks?filters=%7B%22driver%22:%5B%22{driver}%22%5D%7D"
    try:
        networks = query_engine(context, path, timeout_s)
    except HostError:  # a manager without a leader does not answer
        return None
    return networks if isinstance(networks, list) else []


def _object_or_empty(value: Any) -> JsonObject:
    """Return a JSON object as it is, and {} for anything else."""
    return dict(value) if isinstance(value, Mapping) else {}


def _text_field(answer: JsonObject, key: str) -> str:
    """Return a field as text; "" if the Engine leaves it out."""
    return str(answer.get(key, ""))


# -- the Engine itself


class Ping(TypedDict, total=False):
    """How the Engine's socket answers."""

    # answers, inactive, `status 500` and the like; or why there is no answer: directory, absent,
    # refused, timeout.
    state: str
    by: str  # the name that the server gives itself


def _ping_socket(context: Context) -> Ping:
    """Ping the Engine's socket. A directory at its path is reported even if the Engine is down."""
    file = context.probes.stat(str(paths.ENGINE_SOCKET))
    if file is not None and file.is_directory:
        return {"state": "directory"}
    if not context.is_active(paths.ENGINE_UNIT):
        return {"state": "inactive"}
    try:
        answer = context.probes.get(f"{SOCKET}/_ping", timeout_s=PING_TIMEOUT_S)
    except HostError as error:
        return {"state": error.cause}
    state = "answers" if answer.status == 200 else f"status {answer.status}"
    return {"state": state, "by": answer.headers.get("server", "")}


class EngineInfoFacts(TypedDict, total=False):
    """What checks need of GET /info and GET /version; nothing while the Engine is down."""

    version: str
    api: list[str]  # the oldest and the newest API version that it supports
    options: Options
    driver: str
    root: str
    warnings: list[str]
    firewall: str
    proxies: dict[str, str]
    images: int | None
    containers: int | None


def read_engine_info(context: Context) -> EngineInfoFacts:
    """Query the Engine. That makes it run several programs, so use `Context.cached`."""
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    info = _object_or_empty(query_engine(context, "/info"))
    version = _object_or_empty(query_engine(context, "/version"))
    firewall = _object_or_empty(info.get("FirewallBackend"))
    warnings = info.get("Warnings") or []
    return {
        "version": _text_field(info, "ServerVersion"),
        "api": [_text_field(version, "MinAPIVersion"), _text_field(version, "ApiVersion")],
        "options": effective_options(info),
        "driver": _text_field(info, "Driver"),
        "root": _text_field(info, "DockerRootDir"),
        "warnings": [str(warning) for warning in warnings],
        "firewall": _text_field(firewall, "Driver"),
        "proxies": _probe_proxies(context, info),
        "images": info.get("Images"),
        "containers": _count_containers(context, info),
    }


def _count_containers(context: Context, info: JsonObject) -> int | None:
    """Return the number of containers. That of `diagnose` must not make an Engine seem in use."""
    count: int | None = info.get("Containers")
    if count and info.get("Images") == 0:
        return len(_list_containers(context))
    return count


def _list_containers(context: Context) -> list[JsonObject]:
    """Return all containers, stopped ones too, except those that `diagnose` starts."""
    listed = query_engine(context, "/containers/json?all=1")
    containers = map(_object_or_empty, listed if isinstance(listed, list) else ())
    return [each for each in containers if PROBE_LABEL not in _object_or_empty(each.get("Labels"))]


def _probe_proxies(context: Context, info: JsonObject) -> dict[str, str]:
    """Return the result of connecting to each of the Engine's proxies, by `HOST:PORT`."""
    answers = {}
    for key in ("HttpProxy", "HttpsProxy"):
        url = urllib.parse.urlsplit(_text_field(info, key))
        if url.hostname:
            port = url.port or PROXY_PORTS.get(url.scheme, 80)
            answers[f"{url.hostname}:{port}"] = context.probes.connect(url.hostname, port)
    return answers


def log_line_time(line: str) -> float:
    """Return when dockerd wrote a line, in s since 1970; 0 if it does not say."""
    time = re.match(r'time="(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d[.\d]*(?:Z|[+-]\d\d:\d\d))"', line)
    return parse_timestamp(time[1]) if time else 0.0


class EngineLog(TypedDict):
    lines: list[str]
    reloaded_s: float  # since 1970; 0 if it was not reloaded


def _engine_log(context: Context) -> EngineLog:
    """Return the Engine's errors and warnings since its last start, and when it was reloaded.

    Its other lines are left out: some show keys of the Swarm.
    """
    lines = context.journal("-u", paths.ENGINE_UNIT, lines=JOURNAL_LINES)
    if context.unit(paths.ENGINE_UNIT).get("Result", "success") != "success":
        lines = _until_last_failure(lines)
    problems: list[str] = []
    reloaded_s = 0.0
    for line in lines:
        if STARTUP_LINE in line or line.startswith(STARTING_LINES):
            problems = []  # those were from an earlier run
            reloaded_s = 0.0
        if "Got signal to reload" in line:
            reloaded_s = max(reloaded_s, log_line_time(line))
        if not ROUTINE_LOG_LINE.search(line):
            problems.append(shorten(line, MAX_CHARACTERS))
    return {"lines": problems[-MAX_LINES:], "reloaded_s": reloaded_s}


def _until_last_failure(lines: list[str]) -> list[str]:
    """Cut off a start that systemd has begun since the unit was seen to have failed."""
    ends = [number for number, line in enumerate(lines, 1) if FAILED_LINE in line]
    return lines[: ends[-1]] if ends else lines


# -- containers

# The status of a container that has just started, as the Engine prints it.
JUST_STARTED = re.compile(r"Up (Less than a second|[1-9] seconds?)\b")


class ContainerExit(TypedDict):
    """A container's last exit, and how often it has been restarted."""

    name: str
    restarts: int
    error: str
    status: int
    is_killed: bool  # by the OOM killer


def _restart_loops(context: Context) -> list[ContainerExit]:
    """Return the containers that may be in a restart loop, each with its last exit."""
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    suspects = []
    for container in _list_containers(context):
        status = _text_field(container, "Status")
        is_restarting = container.get("State") == "restarting"
        if is_restarting or JUST_STARTED.match(status):
            suspects.append(container["Id"])
    return [_last_exit(context, id_) for id_ in suspects[:MAX_INSPECTED]]


def _last_exit(context: Context, id_: str) -> ContainerExit:
    container = _object_or_empty(query_engine(context, f"/containers/{id_}/json"))
    state = _object_or_empty(container.get("State"))
    name = str(container.get("Name", id_))
    return {
        "name": name.lstrip("/"),
        "restarts": container.get("RestartCount", 0),
        "error": _text_field(state, "Error"),
        "status": state.get("ExitCode", 0),
        "is_killed": bool(state.get("OOMKilled")),
    }


def _containers_without_restart(context: Context) -> list[str]:
    """Return the running containers that would stay stopped after a restart of the Engine.

    Swarm tasks are replaced, and containers with a restart policy are restarted. One that is
    removed on exit (`--rm`) cannot be started again. This reads the Engine's files, because the
    Engine may not answer.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    names = []
    for container in context.cached(read_containers):
        is_restarted = container["service"] or container["policy"] != "no"
        is_up = container["state"] in ("running", "paused")
        if is_up and not is_restarted and not container["is_passing"]:
            names.append(container["name"])
    return sorted(names)


# A line of `ps` with the seconds for which a docker-proxy has run, its protocol and its port.
DOCKER_PROXY_LINE = re.compile(r" *(\d+) \S*docker-proxy .*-proto (\w+) .*-host-port (\d+) ")


def _leaked_ports(context: Context) -> dict[str, int]:
    """Return the ports (`8080/tcp`) that a docker-proxy holds for no container, with its age in s.

    The containers are listed before the processes: one that exits meanwhile is still on the list,
    and the proxy of one that starts meanwhile has a low age.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    published = set()
    for container in query_engine(context, "/containers/json"):
        for port in container["Ports"] or ():
            published.add(f"{port.get('PublicPort')}/{port['Type']}")
    pid = context.units[paths.ENGINE_UNIT]["MainPID"]
    processes = context.probes.run("ps", "-ww", "-o", "etimes=,args=", "--pid", pid, "--ppid", pid)
    leaked = {}
    for age_s, protocol, number in DOCKER_PROXY_LINE.findall(processes):
        port = f"{number}/{protocol}"
        if port not in published:
            leaked[port] = int(age_s)
    return leaked


class BigLog(TypedDict):
    path: str
    size_bytes: int
    name: str  # of its container


def _big_logs(context: Context) -> list[BigLog]:
    """Return the biggest logs of containers, above BIG_LOG_BYTES, with the containers' names."""
    folder = f"{data_root(context)}/containers"
    files = context.files(f"{folder}/*/*-json.log", f"{folder}/*/local-logs/container.log")
    big = [
        (file.size_bytes, path) for path, file in files.items() if file.size_bytes > BIG_LOG_BYTES
    ]
    logs = []
    for size_bytes, path in sorted(big, reverse=True)[:MAX_LOGS]:
        id_, _, _ = path.removeprefix(f"{folder}/").partition("/")
        names = {each["id"]: each["name"] for each in context.cached(read_containers)}
        logs.append(BigLog(path=path, size_bytes=size_bytes, name=names.get(id_, id_[:12])))
    return logs


# -- networks


class Chains(TypedDict, total=False):
    """The Engine's part of iptables; nothing while it is down."""

    chains: list[str]  # `TABLE NAME`
    jumps: list[str]  # into them: `TABLE FROM TO`
    masqueraded: list[str]  # networks


def _engine_chains(context: Context) -> Chains:
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    chains: list[str] = []
    jumps: set[str] = set()
    masqueraded: list[str] = []
    for table, lines in firewall_rules.iptables_tables(context).items():
        text = "\n".join(lines)
        chains += [f"{table} {chain}" for chain in re.findall(r"(?m)^:(DOCKER\S*)", text)]
        for chain, target in re.findall(r"(?m)^-A (\S+) .*-j (DOCKER\S*)", text):
            jumps.add(f"{table} {chain} {target}")
        masqueraded += re.findall(r"(?m)^-A POSTROUTING -s (\S+) .*-j MASQUERADE", text)
    return {
        "chains": sorted(chains),
        "jumps": sorted(jumps),
        "masqueraded": masqueraded[:MAX_RULES],
    }


class OtherChains(TypedDict, total=False):
    shown: str  # nft | legacy: the rule set that `iptables` shows
    name: str  # the other one
    chains: int  # how many of the Engine's chains the other one has
    drops: bool  # the other one's FORWARD policy is DROP


def _other_rule_set(context: Context) -> OtherChains:
    """Describe the Engine's chains in the rule set that `iptables` does not show; {} if none.

    The kernel applies two rule sets, nftables and legacy, and `iptables` is a link to the program
    for one of them.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    try:
        shown = firewall_rules.iptables_backend(context)
        other = "legacy" if shown == "nft" else "nft"
        rules = context.output(f"iptables-{other}-save")
    except HostError:  # a system with one of them
        return {}
    chains = re.findall(r"^:DOCKER", rules, re.MULTILINE)
    policy = re.search(r"^:FORWARD DROP", rules, re.MULTILINE)
    return {"shown": shown, "name": other, "chains": len(chains), "drops": policy is not None}


class BridgeNetwork(TypedDict):
    name: str
    bridge: str  # the name of its interface


class Bridges(TypedDict):
    networks: list[BridgeNetwork] | None  # None where the Engine does not list them


def _bridge_networks(context: Context) -> Bridges:
    """Return the networks that need a bridge; the source `net.cards` lists the existing bridges."""
    networks = networks_with_driver(context, "bridge", CALL_TIMEOUT_S)
    if networks is None:
        return {"networks": None}
    return {"networks": [_bridge_network(network) for network in networks]}


def _bridge_network(network: JsonObject) -> BridgeNetwork:
    """Return a network with its bridge's name, which the Engine generates unless it was given."""
    name = _text_field(network, "Name")
    bridge = _text_field(_object_or_empty(network.get("Options")), "com.docker.network.bridge.name")
    if not bridge:
        bridge = name if name == "docker_gwbridge" else f"br-{_text_field(network, 'Id')[:12]}"
    return {"name": name, "bridge": bridge}


def _probe_dns_servers(context: Context) -> dict[str, str]:
    """Return what each DNS server that daemon.json names answers.

    A `loopback` server is not queried: in a container, that address is not this machine.
    """
    servers = daemon_options(context).get("dns")
    if not isinstance(servers, list):
        return {}
    answers = {}
    for server in servers[:MAX_DNS_SERVERS]:
        try:
            is_loopback = ipaddress.ip_address(server).is_loopback
        except ValueError:
            continue
        if is_loopback:
            answers[server] = "loopback"
            continue
        query = (server, 53, "localhost.", "A", DNS_TIMEOUT_S)
        answers[server] = retry_on_timeout(context.probes.query_dns, *query)
    return answers


# -- the port of a classic Swarm


class ClassicPort(TypedDict, total=False):
    """What the step `port` does not see of an Engine in a classic Swarm; nothing in any other."""

    is_token_in_use: bool  # the running Engine uses the Consul token that is on the disk
    certificate: JsonObject  # as `Probes.certificates` describes it; {} if it cannot be read


def _classic_port(context: Context) -> ClassicPort:
    if context.mode != "classic":
        return {}
    token = _find_token(context.read_text(paths.ENGINE_ENVIRONMENT).splitlines())
    pid = context.unit(paths.ENGINE_UNIT).get("MainPID", "0")
    variables = context.probes.read(f"/proc/{pid}/environ")
    is_token_in_use = variables is None or _find_token(variables.split("\0")) == token
    certificate = next(iter(context.certificates(paths.ENGINE_CERTIFICATE)), {})
    return {"is_token_in_use": is_token_in_use, "certificate": certificate}


def _find_token(assignments: Iterable[str]) -> str:
    """Return the Consul token among `NAME=VALUE` assignments; "" if there is none."""
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        if name == TOKEN_VARIABLE:
            return value
    return ""


PING = FactSource("engine.socket", _ping_socket)
INFO = FactSource("engine.info", lambda context: context.cached(read_engine_info))
LOG = FactSource("engine.log", _engine_log)
RESTART_LOOPS = FactSource("engine.loops", _restart_loops)
UNRESTARTED = FactSource("engine.unrestarted", _containers_without_restart)
LEAKED_PORTS = FactSource("engine.ports", _leaked_ports)
BIG_LOGS = FactSource("engine.logs", _big_logs)
CHAINS = FactSource("engine.firewall", _engine_chains)
OTHER_CHAINS = FactSource("engine.firewall.other", _other_rule_set)
BRIDGES = FactSource("engine.bridges", _bridge_networks)
DNS_ANSWERS = FactSource("engine.dns", _probe_dns_servers)
CLASSIC_PORT = FactSource("engine.port", _classic_port)
SOURCES = (
    PING,
    INFO,
    LOG,
    RESTART_LOOPS,
    UNRESTARTED,
    LEAKED_PORTS,
    BIG_LOGS,
    CHAINS,
    OTHER_CHAINS,
    BRIDGES,
    DNS_ANSWERS,
    CLASSIC_PORT,
)
