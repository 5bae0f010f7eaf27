"""The running Engine as it shows itself, and what it needs around it: iptables, bridges, DNS.

No source here touches the Engine's socket while its unit is inactive, for systemd would then start
the Engine. Such a source returns something empty instead. What the Engine is told, which is known
while it is down, comes from `engine_config`.
"""

from __future__ import annotations

import datetime
import ipaddress
import re
import urllib.parse
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from nodeagent import paths
from nodeagent.diagnose.facts import Context, Source, as_object, twice
from nodeagent.diagnose.facts.engine_config import data_root, decoded, options_in
from nodeagent.errors import HostError
from nodeagent.machine import stored_containers
from nodeagent.machine.dockerd_flags import CONSUL_TOKEN
from nodeagent.machine.model import JsonObject, options_shown
from nodeagent.machine.published_containers import FILE as CONTAINER_FILE
from nodeagent.spec.engine_options import Options
from nodeagent.steps.engine.engine_state import FIRST_LINE, QUIET_LINE

SOCKET = f"unix:{paths.ENGINE_SOCKET}:"
PING_TIMEOUT_S = 1.1  # longer than a busy machine takes: an Engine that is later hangs
CALL_TIMEOUT_S = 0.6
DNS_TIMEOUT_S = 0.35
JOURNAL_LINES = 200
MAX_LINES = 60  # of the Engine's log
MAX_CHARACTERS = 400  # of each of these lines
MAX_INSPECTED = 5  # containers, each with a call of its own
MAX_SERVERS = 2  # of DNS: each is asked twice
MAX_RULES = 50
MAX_LOGS = 3
PROXY_PORTS = {"https": 443, "socks5": 1080}  # by the scheme of a URL without a port
BIG_LOG_BYTES = 1 << 30
STARTING = ("Starting docker.service", "Starting Docker ")  # systemd's words
TOKEN = CONSUL_TOKEN  # others ask for it here


def ask_engine(context: Context, path: str, timeout_s: float = CALL_TIMEOUT_S) -> Any:
    """Return the body of the Engine's answer; raises HostError for any status but 200."""
    answer = context.probes.get(f"{SOCKET}{path}", timeout_s=timeout_s)
    if answer.status != 200:
        cause = f"status {answer.status}: {answer.body}"
        raise HostError("ask the Engine for", path, cause[:200])
    return answer.body


def networks_of(context: Context, driver: str, timeout_s: float) -> list[JsonObject] | None:
    """Return the Engine's networks of one driver; None where it does not list them."""
    if not context.is_active(paths.ENGINE_UNIT):
        return None
    path = f"/networks?filters=%7B%22driver%22:%5B%22{driver}%22%5D%7D"
    try:
        networks = ask_engine(context, path, timeout_s)
    except HostError:  # a manager without a leader does not answer
        return None
    return networks if isinstance(networks, list) else []


def _object(value: Any) -> JsonObject:
    """Return a JSON object as it is, and {} for anything else."""
    return dict(value) if isinstance(value, Mapping) else {}


def _text(answer: JsonObject, key: str) -> str:
    """Return a field as text; "" if the Engine leaves it out."""
    return str(answer.get(key, ""))


# -- the Engine itself


class Ping(TypedDict, total=False):
    """How the Engine's socket answers."""

    # answers, inactive, `status 500` and the like; or why there is no answer: directory, absent,
    # refused, timeout.
    state: str
    by: str  # the name that the server gives itself


def _socket(context: Context) -> Ping:
    """A directory is in the way of an Engine that does not run, too."""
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


class Info(TypedDict, total=False):
    """What checks need of GET /info and GET /version; nothing while the Engine is down."""

    version: str
    api: list[str]  # the oldest version that it speaks, and the newest
    options: Options
    driver: str
    root: str
    warnings: list[str]
    firewall: str
    proxies: dict[str, str]
    images: int | None
    containers: int | None


def _info(context: Context) -> Info:
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    info = _object(ask_engine(context, "/info"))
    version = _object(ask_engine(context, "/version"))
    firewall = _object(info.get("FirewallBackend"))
    warnings = info.get("Warnings") or []
    return {
        "version": _text(info, "ServerVersion"),
        "api": [_text(version, "MinAPIVersion"), _text(version, "ApiVersion")],
        "options": options_shown(info),
        "driver": _text(info, "Driver"),
        "root": _text(info, "DockerRootDir"),
        "warnings": [str(warning) for warning in warnings],
        "firewall": _text(firewall, "Driver"),
        "proxies": _proxies(context, info),
        "images": info.get("Images"),
        "containers": info.get("Containers"),
    }


def _proxies(context: Context, info: JsonObject) -> dict[str, str]:
    """Return how a connection to each of the Engine's proxies goes, by `HOST:PORT`."""
    answers = {}
    for key in ("HttpProxy", "HttpsProxy"):
        url = urllib.parse.urlsplit(_text(info, key))
        if url.hostname:
            port = url.port or PROXY_PORTS.get(url.scheme, 80)
            answers[f"{url.hostname}:{port}"] = context.probes.connect(url.hostname, port)
    return answers


def line_time(line: str) -> float:
    """Return when dockerd wrote a line, in s since 1970; 0 if it does not say."""
    match = re.match(r'time="(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)[.\d]*(Z|[+-]\d\d:\d\d)"', line)
    if match is None:
        return 0.0
    time, zone = match.groups()
    offset = zone.replace("Z", "+00:00")
    written_at = datetime.datetime.fromisoformat(f"{time}{offset}")
    return written_at.timestamp()


class Log(TypedDict):
    lines: list[str]
    reloaded_s: float  # since 1970; 0 if it was not reloaded


def _log(context: Context) -> Log:
    """Return the Engine's errors and warnings since its last start, and when it was reloaded.

    Its other lines are left out: some show keys of the Swarm.
    """
    lines = context.journal("-u", paths.ENGINE_UNIT, lines=JOURNAL_LINES)
    trouble: list[str] = []
    reloaded_s = 0.0
    for line in lines:
        if FIRST_LINE in line or line.startswith(STARTING):
            trouble = []  # it was another run's
            reloaded_s = 0.0
        if "Got signal to reload" in line:
            reloaded_s = max(reloaded_s, line_time(line))
        if not QUIET_LINE.search(line):
            trouble.append(line[:MAX_CHARACTERS])
    return {"lines": trouble[-MAX_LINES:], "reloaded_s": reloaded_s}


# -- containers

# The status of a container that has just begun, as the Engine words it.
YOUNG = re.compile(r"Up (Less than a second|[1-9] seconds?)\b")


class Ending(TypedDict):
    """How a container has ended last, and how often it was started again."""

    name: str
    restarts: int
    error: str
    status: int
    is_killed: bool  # for want of memory


def _loops(context: Context) -> list[Ending]:
    """Return containers that may end as soon as they are started, with how often and why."""
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    containers = ask_engine(context, "/containers/json?all=1")
    if not isinstance(containers, list):
        return []
    suspects = []
    for container in map(_object, containers):
        status = _text(container, "Status")
        is_restarting = container.get("State") == "restarting"
        if is_restarting or YOUNG.match(status):
            suspects.append(container["Id"])
    return [_how_it_ended(context, id_) for id_ in suspects[:MAX_INSPECTED]]


def _how_it_ended(context: Context, id_: str) -> Ending:
    container = _object(ask_engine(context, f"/containers/{id_}/json"))
    state = _object(container.get("State"))
    name = str(container.get("Name", id_))
    return {
        "name": name.lstrip("/"),
        "restarts": container.get("RestartCount", 0),
        "error": _text(state, "Error"),
        "status": state.get("ExitCode", 0),
        "is_killed": bool(state.get("OOMKilled")),
    }


def _unrestarted(context: Context) -> list[str]:
    """Return the running containers that nobody starts again when they have ended with the Engine.

    Those of a Swarm are replaced, and those with a restart policy are started. One that is removed
    as it ends (`--rm`) cannot be. Read from the Engine's files, for it may not answer.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    names = []
    for container in stored_containers.read_all(context.probes, data_root(context)):
        is_taken_care_of = container["service"] or container["policy"] != "no"
        is_up = container["state"] in ("running", "paused")
        if is_up and not is_taken_care_of and not container["is_passing"]:
            names.append(container["name"])
    return sorted(names)


# A line of `ps` with the seconds for which a docker-proxy has run, its protocol and its port.
PROXY = re.compile(r" *(\d+) \S*docker-proxy .*-proto (\w+) .*-host-port (\d+) ")


def _ports(context: Context) -> dict[str, int]:
    """Return ports that the Engine keeps for no container (`8080/tcp`), and for how many seconds.

    The containers are listed before the processes: one that ends meanwhile is still on the list,
    and the port of one that starts meanwhile is young.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    published = set()
    for container in ask_engine(context, "/containers/json"):
        for port in container["Ports"]:
            published.add(f"{port.get('PublicPort')}/{port['Type']}")
    pid = context.units[paths.ENGINE_UNIT]["MainPID"]
    processes = context.probes.run("ps", "-ww", "-o", "etimes=,args=", "--pid", pid, "--ppid", pid)
    kept = {}
    for age_s, protocol, number in PROXY.findall(processes):
        port = f"{number}/{protocol}"
        if port not in published:
            kept[port] = int(age_s)
    return kept


class BigLog(TypedDict):
    path: str
    size_bytes: int
    name: str  # of its container


def _logs(context: Context) -> list[BigLog]:
    """Return the biggest logs of containers, above BIG_LOG_BYTES, with the containers' names."""
    folder = f"{data_root(context)}/containers"
    sizes = []
    for pattern in ("*/*-json.log", "*/local-logs/container.log"):
        for path in context.probes.glob(f"{folder}/{pattern}"):
            stat = context.probes.stat(path)
            if stat and stat.size_bytes > BIG_LOG_BYTES:
                sizes.append((stat.size_bytes, path))
    sizes.sort(reverse=True)
    logs = []
    for size_bytes, path in sizes[:MAX_LOGS]:
        id_, _, _ = path.removeprefix(f"{folder}/").partition("/")
        container = as_object(context.text(f"{folder}/{id_}/{CONTAINER_FILE}"))
        name = _text(container, "Name").lstrip("/") or id_[:12]
        logs.append(BigLog(path=path, size_bytes=size_bytes, name=name))
    return logs


# -- networks


class Chains(TypedDict, total=False):
    """The Engine's part of iptables; nothing while it is down."""

    chains: list[str]  # `TABLE NAME`
    jumps: list[str]  # into them: `TABLE FROM TO`
    masqueraded: list[str]  # networks


def _firewall(context: Context) -> Chains:
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    chains: list[str] = []
    jumps: set[str] = set()
    masqueraded: list[str] = []
    table = ""
    for line in context.probes.run("iptables-save").splitlines():
        chain = re.match(r":(DOCKER\S*)", line)
        jump = re.match(r"-A (\S+) .*-j (DOCKER\S*)", line)
        masquerade = re.match(r"-A POSTROUTING -s (\S+) .*-j MASQUERADE", line)
        if line.startswith("*"):
            table = line[1:]
        elif chain:
            chains.append(f"{table} {chain[1]}")
        elif jump:
            jumps.add(f"{table} {jump[1]} {jump[2]}")
        elif masquerade:
            masqueraded.append(masquerade[1])
    return {
        "chains": sorted(chains),
        "jumps": sorted(jumps),
        "masqueraded": masqueraded[:MAX_RULES],
    }


class OtherChains(TypedDict, total=False):
    shown: str  # nft | legacy: the rule set that `iptables` shows
    name: str  # the other one
    chains: int  # of the Engine's, in the other one
    drops: bool  # by its policy for FORWARD


def _other_rules(context: Context) -> OtherChains:
    """Return the Engine's rules where `iptables` does not look; {} if there is no such place.

    The kernel goes by two rule sets, nft's and the older one, and `iptables` is a link to the
    program for one of them.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    try:
        version = context.probes.run("iptables", "--version")
        shown, other = ("nft", "legacy") if "nf_tables" in version else ("legacy", "nft")
        rules = context.probes.run(f"iptables-{other}-save")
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


def _bridges(context: Context) -> Bridges:
    """Return the networks that need a bridge; the source `net.cards` has those that there are."""
    networks = networks_of(context, "bridge", CALL_TIMEOUT_S)
    if networks is None:
        return {"networks": None}
    return {"networks": [_bridge_network(network) for network in networks]}


def _bridge_network(network: JsonObject) -> BridgeNetwork:
    """The Engine makes up the name of a network's interface if nobody gave one."""
    name = _text(network, "Name")
    bridge = _text(_object(network.get("Options")), "com.docker.network.bridge.name")
    if not bridge:
        bridge = name if name == "docker_gwbridge" else f"br-{_text(network, 'Id')[:12]}"
    return {"name": name, "bridge": bridge}


def _dns(context: Context) -> dict[str, str]:
    """Return what each DNS server that daemon.json names answers.

    `loopback` ones are not asked: in a container, another machine answers there than here.
    """
    servers = options_in(decoded(context.text(paths.DAEMON_JSON))).get("dns")
    if not isinstance(servers, list):
        return {}
    answers = {}
    for server in servers[:MAX_SERVERS]:
        try:
            is_loopback = ipaddress.ip_address(server).is_loopback
        except ValueError:
            continue
        if is_loopback:
            answers[server] = "loopback"
            continue
        question = (server, 53, "localhost.", "A", DNS_TIMEOUT_S)
        answers[server] = twice(context.probes.ask_dns, *question)
    return answers


# -- the port of a classic Swarm


class Classic(TypedDict, total=False):
    """What the step `port` does not see of an Engine in a classic Swarm; nothing in any other."""

    is_token_in_use: bool  # the running Engine shows Consul the one that is on the disk
    certificate: JsonObject  # as `Probes.certificates` describes it; {} if it cannot be read


def _port(context: Context) -> Classic:
    if context.mode != "classic":
        return {}
    token = _token(context.text(paths.ENGINE_ENVIRONMENT).splitlines())
    pid = context.unit(paths.ENGINE_UNIT).get("MainPID", "0")
    variables = context.probes.read(f"/proc/{pid}/environ")
    is_token_in_use = variables is None or _token(variables.split("\0")) == token
    certificate = next(iter(context.certificates(paths.ENGINE_CERTIFICATE)), {})
    return {"is_token_in_use": is_token_in_use, "certificate": certificate}


def _token(assignments: Iterable[str]) -> str:
    """Return the token among variables with their values; or ""."""
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        if name == TOKEN:
            return value
    return ""


PING = Source("engine.socket", _socket)
INFO = Source("engine.info", _info)
LOG = Source("engine.log", _log)
LOOPS = Source("engine.loops", _loops)
UNRESTARTED = Source("engine.unrestarted", _unrestarted)
KEPT_PORTS = Source("engine.ports", _ports)
BIG_LOGS = Source("engine.logs", _logs)
CHAINS = Source("engine.firewall", _firewall)
OTHER_CHAINS = Source("engine.firewall.other", _other_rules)
BRIDGES = Source("engine.bridges", _bridges)
DNS_ANSWERS = Source("engine.dns", _dns)
CLASSIC = Source("engine.port", _port)
SOURCES = (
    PING,
    INFO,
    LOG,
    LOOPS,
    UNRESTARTED,
    KEPT_PORTS,
    BIG_LOGS,
    CHAINS,
    OTHER_CHAINS,
    BRIDGES,
    DNS_ANSWERS,
    CLASSIC,
)
