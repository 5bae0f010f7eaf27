#!/usr/bin/python3 -IS
"""A stand-in for Swarm 1.2.9, for boxes without a build of the real one. Not part of the program.

`manage` and `join` do in Consul what the real ones do, ask Engines as they do, and answer /_ping,
/version and /info; nothing else of Swarm is here. tests/golden/swarm.*.json have what the real one
did, and tests/contract/test_classic_manager.py compares. Names in comments are those of the sources
of docker/swarm, tag v1.2.9. It runs on Python 3.11's own library, in an image with little else.

`join` registers the address of one Engine in Consul, and again after each heartbeat. `manage` has
three loops, each in a thread of its own (`forever`): it follows the registered addresses, and keeps
an `Engine` for each; it campaigns for the leadership, which is a lock in Consul; and it follows who
is the leader. A manager that does not lead passes most requests on to the one that does.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import http.client
import json
import os
import platform
import random
import re
import signal
import socket
import ssl
import sys
import threading
import time
import urllib.parse
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

VERSION = "swarm/1.2.9"
API_VERSION = "1.30"
NODES = "docker/swarm/nodes"  # in Consul: has a key for each Engine's address
LEADER = "docker/swarm/leader"  # in Consul: locked by the leader, whose address is its value
FLAGS = 0x2DDCCBC058A50C18  # hashicorp/consul api/lock.go, LockFlagValue
WAIT_S = 15  # libkv store/consul, DefaultWatchWaitTime; api/lock.go, DefaultLockWaitTime
RECOVER_S = 10  # cli/manage.go, defaultRecoverTime
LOCK_RETRY_S = 5  # api/lock.go, DefaultLockRetryTime
RENEWALS = 5  # libkv store/consul, RenewSessionRetryMax
REQUEST_S = 30  # cluster/engine.go, requestTimeout
VALIDATION_S = 10  # cluster.go, minimumValidationInterval
BACKOFF_S = 30  # engine.go, TimeToValidate


def log(level: str, message: object) -> None:
    """Print a line as Swarm's logger does."""
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    print(f"time={json.dumps(now)} level={level} msg={json.dumps(str(message))}", file=sys.stderr)


def fatal(message: object) -> None:
    """End the program as Swarm does."""
    log("fatal", message)
    raise SystemExit(1)


def seconds(text: str) -> float:
    """A Go duration in seconds."""
    parts = re.findall(r"([0-9.]+)(ms|h|m|s)", text)
    if "".join(number + unit for number, unit in parts) != text or not parts:
        raise argparse.ArgumentTypeError(f"time: invalid duration {text!r}")
    unit_s = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
    return sum(float(number) * unit_s[unit] for number, unit in parts)


def go_duration(value: float) -> str:
    """Whole and half seconds, as Go's Duration.String writes them."""
    hours, rest_s = divmod(value, 3600)
    minutes, rest_s = divmod(rest_s, 60)
    if hours:
        return f"{hours:.0f}h{minutes:.0f}m{rest_s:g}s"
    if minutes:
        return f"{minutes:.0f}m{rest_s:g}s"
    return f"{rest_s:g}s"


def forever(work: Callable[[], object], pause_s: float, prefix: str = "") -> None:
    """Call `work` again and again in a thread, with a pause after it returns or fails.

    Its errors are logged, with `prefix` before them.
    """

    def loop() -> None:
        while True:
            try:
                work()
            except (OSError, http.client.HTTPException, ValueError) as error:
                log("error", f"{prefix}{error}")
            time.sleep(pause_s)  # the real one sleeps as long after an error

    threading.Thread(target=loop, daemon=True).start()


# -- Consul


class StoreError(OSError):
    """Consul refused a request."""


class Consul:
    """Consul's HTTP API, as the client of its version 0.5.2 speaks it."""

    def __init__(self, uri: str) -> None:
        parts = re.fullmatch(r"consul://([^/,]+)/?(.*)", uri)
        if not parts:
            fatal("Leader election is only supported with consul, etcd and zookeeper discovery.")
            raise AssertionError
        self.address = parts[1]
        self._prefix = parts[2].strip("/")
        self._token = os.environ.get("CONSUL_HTTP_TOKEN", "")

    def key(self, path: str) -> str:
        """The whole key of `NODES` or `LEADER`, below the prefix that the URI names."""
        return f"{self._prefix}/{path}".lstrip("/")

    def call(
        self, method: str, path: str, body: object = None, **query: object
    ) -> tuple[int, list[dict[str, Any]]]:
        """Send a request; returns the index of the answer (X-Consul-Index), and its entries.

        A key that does not exist has none. An answer that is no list is the `result` of a single
        entry. Raises `StoreError` if Consul refuses, another `OSError` if it cannot be reached.
        """
        if self._token:
            query["token"] = self._token
        text = body if isinstance(body, str | None) else json.dumps(body)
        url = f"/v1/{urllib.parse.quote(path)}?{urllib.parse.urlencode(query)}"
        connection = http.client.HTTPConnection(self.address, timeout=WAIT_S + 15)
        with contextlib.closing(connection):
            connection.request(method, url, text)
            response = connection.getresponse()
            answer = response.read().decode()
        if response.status == 404 and method == "GET":
            answer = "[]"
        elif response.status != 200:
            reason = "" if method == "GET" else f" ({answer.strip()})"
            raise StoreError(f"Unexpected response code: {response.status}{reason}")
        entries = json.loads(answer)
        if not isinstance(entries, list):
            entries = [{"result": entries}]
        return int(response.headers.get("X-Consul-Index") or 0), entries

    def put(self, key: str, value: str, **query: object) -> bool:
        """Write a key; returns whether Consul did: with `acquire`, only if the lock was free."""
        [entry] = self.call("PUT", f"kv/{key}", value, flags=FLAGS, **query)[1]
        return entry["result"] is True

    def holder(self, key: str, **query: object) -> tuple[int, str, str]:
        """The index, the value of a key, and the session that has locked it; "" for either."""
        index, entries = self.call("GET", f"kv/{key}", **query)
        if not entries:
            return index, "", ""
        value = base64.b64decode(entries[0]["Value"] or "").decode()
        return index, value, entries[0].get("Session", "")

    def create_session(self, ttl_s: float, behavior: str) -> str:
        """Create a session and return its id. `behavior` says what its end does to its locks."""
        settings = {"Behavior": behavior, "TTL": go_duration(ttl_s), "LockDelay": "1ms"}
        return str(self.call("PUT", "session/create", settings)[1][0]["result"]["ID"])

    def renew(self, session: str) -> None:
        self.call("PUT", f"session/renew/{session}")

    def destroy(self, session: str) -> None:
        self.call("PUT", f"session/destroy/{session}")


# -- swarm join


def register(consul: Consul, address: str, ttl_s: float) -> None:
    """Write an Engine's address into a key that is deleted when nobody has renewed it for a while.

    As libkv store/consul, Put with a TTL.
    """
    key = consul.key(f"{NODES}/{address}")
    for attempt in range(RENEWALS):
        try:
            _, _, session = consul.holder(key)
            if not session:
                session = consul.create_session(ttl_s / 2, "delete")
                consul.put(key, "", acquire=session)
            consul.renew(session)
            break
        except OSError:
            if attempt == RENEWALS - 1:
                message = "cannot set or renew session for ttl, unable to operate on sessions"
                raise StoreError(message) from None
    consul.put(key, address)


def join(options: argparse.Namespace) -> None:
    """`swarm join`: never returns."""
    if options.ttl <= options.heartbeat:
        fatal("--ttl must be strictly superior to the heartbeat value")
    consul = Consul(options.discovery)
    time.sleep(random.uniform(0, options.delay))  # what --delay means (cli/join.go)
    while True:
        interval = go_duration(options.heartbeat)
        log("info", f"Registering on the discovery service every {interval}...")
        try:
            register(consul, options.advertise, options.ttl)
        except OSError as error:
            log("error", error)
        time.sleep(options.heartbeat)  # what --heartbeat means (cli/join.go)


# -- swarm manage


class Engine:
    """One Engine that somebody has registered: asked when it appears, and again and again."""

    def __init__(self, address: str, manager: Manager) -> None:
        self.address = address
        self._manager = manager
        self.name = "(unknown)"
        self.id = ""
        self.version = ""
        #: Why the last request failed; "" if it did not.
        self.error = ""
        #: Pending until it has answered for the first time, then Healthy or Unhealthy.
        self.status = "Pending"
        self.cpus = self.memory = 0
        self.labels: list[str] = []
        self.containers: list[dict[str, Any]] = []
        #: The time of the last request, successful or not.
        self.updated = time.time()
        #: How many requests have failed in a row.
        self._failures = 0
        self._gone = threading.Event()
        threading.Thread(target=self._watch, daemon=True).start()

    def leave(self) -> None:
        """Stop asking it: it is not registered any more."""
        self._gone.set()

    def _watch(self) -> None:
        """Ask it until it leaves: first until it answers, then at random intervals."""
        while not self._connect():
            while time.time() - self.updated <= 2**self._failures + BACKOFF_S:
                if self._gone.wait(VALIDATION_S):
                    return
        least_s, spread_s = self._manager.refresh_s
        while not self._gone.wait(
            least_s * (1 + max(0, self._failures - 3)) + random.random() * spread_s
        ):
            if self.status == "Healthy":
                self._refresh()
            else:
                self._connect()

    def _ask(self, path: str) -> Any:
        """The Engine's answer to a GET. Notes whether it answered, and raises what went wrong."""
        host, _, port = self.address.rpartition(":")
        try:
            answer = get(host, int(port), path, self._manager.client_tls)
        except (OSError, http.client.HTTPException) as error:
            self._failures += 1
            self.error = str(error)
            self.updated = time.time()
            if self.status == "Healthy" and self._failures >= 3:
                self.status = "Unhealthy"
            raise
        self._failures = 0
        self.error = ""
        self.updated = time.time()
        return json.loads(answer)

    def _connect(self) -> bool:
        """Ask for all that a manager knows of an Engine; returns whether it has answered."""
        try:
            info = self._ask("/info")
            version = self._ask("/version")
            self.containers = self._ask("/containers/json?all=1")
        except (OSError, http.client.HTTPException, ValueError):
            return False
        self.name = info["Name"]
        self.id = f"{info['ID']}|{self.address}"
        # cluster.go, NewCluster: Swarm gives out a twentieth more than there is.
        self.cpus = int(info["NCPU"] * 1.05)
        self.memory = int(info["MemTotal"] * 1.05)
        self.version = version["Version"]
        added_labels = {
            "kernelversion": info["KernelVersion"],
            "operatingsystem": info["OperatingSystem"],
            "ostype": info["OSType"],
            "storagedriver": info["Driver"],
        }
        labels = [str(label) for label in info["Labels"] or ()]
        labels += [f"{key}={value}" for key, value in added_labels.items()]
        self.labels = sorted(labels)
        self.status = "Healthy"
        log("info", f"Registered Engine {self.name} at {self.address}")
        return True

    def _refresh(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException, ValueError):
            self.containers = self._ask("/containers/json?all=1")

    def rows(self) -> list[list[str]]:
        """Its rows in `docker info`, pairs of key and value (cluster/swarm/cluster.go, Info).

        What containers have reserved is not looked at.
        """
        containers = str(len(self.containers))
        if self.status == "Healthy":
            running, paused, stopped = count_states(self.containers)
            containers += f" ({running} Running, {paused} Paused, {stopped} Stopped)"
        updated = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.updated))
        properties = {
            "ID": self.id,
            "Status": self.status,
            "Containers": containers,
            "Reserved CPUs": f"0 / {self.cpus}",
            "Reserved Memory": f"0 B / {human(self.memory)}",
            "Labels": ", ".join(self.labels),
            **({"Error": self.error} if self.error else {}),
            "UpdatedAt": updated,
            "ServerVersion": self.version,
        }
        rows = [[f" {self.name}", self.address]]
        rows += [[f"  └ {key}", value] for key, value in properties.items()]
        return rows


def count_states(containers: list[dict[str, Any]]) -> tuple[int, int, int]:
    """How many containers run, are paused, and are in any other state."""
    states = [container["State"] for container in containers]
    running = states.count("running")
    paused = states.count("paused")
    return running, paused, len(states) - running - paused


def human(size_bytes: float) -> str:
    """docker/go-units, BytesSize: four significant digits."""
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while size_bytes >= 1024 and len(units) > 1:
        size_bytes /= 1024
        del units[0]
    return f"{size_bytes:.4g} {units[0]}"


def get(host: str, port: int, path: str, tls: ssl.SSLContext | None) -> str:
    """The answer to one GET; raises `OSError` if its status is not 200."""
    connection: http.client.HTTPConnection
    if tls is None:
        connection = http.client.HTTPConnection(host, port, timeout=REQUEST_S)
    else:
        connection = http.client.HTTPSConnection(host, port, timeout=REQUEST_S, context=tls)
    with contextlib.closing(connection):
        connection.request("GET", path)
        response = connection.getresponse()
        answer = response.read().decode()
    if response.status != 200:
        raise OSError(f"{path}: {response.status}: {answer[:200]}")
    return answer


class Manager:
    """A manager: what it knows of the cluster, and who leads.

    To make one raises `OSError` if its TLS files cannot be loaded.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self.consul = Consul(options.discovery)
        self.options = options
        self.client_tls = self.server_tls = None
        if options.tlsverify:
            self.client_tls = self._tls(ssl.Purpose.SERVER_AUTH)
            self.server_tls = self._tls(ssl.Purpose.CLIENT_AUTH)
            self.server_tls.verify_mode = ssl.CERT_REQUIRED
        spread = options.engine_refresh_max_interval - options.engine_refresh_min_interval
        #: The shortest time between two requests to an Engine, and how much longer it may be.
        self.refresh_s = options.engine_refresh_min_interval, spread
        #: By address.
        self.engines: dict[str, Engine] = {}
        self.leads = not options.replication
        #: The address of the leader; "" until one is known.
        self.leader = ""
        #: The session by which this manager is a candidate, or leads.
        self._session = ""
        forever(self._follow_nodes, options.heartbeat, "Discovery error: ")
        if options.replication:
            forever(self._campaign, RECOVER_S)
            forever(self._follow_leader, RECOVER_S)

    def _tls(self, purpose: ssl.Purpose) -> ssl.SSLContext:
        context = ssl.create_default_context(purpose, cafile=self.options.tlscacert)
        context.load_cert_chain(self.options.tlscert, self.options.tlskey)
        return context

    def _follow_nodes(self) -> None:
        """Keep `engines` as Consul has them (docker/docker pkg/discovery/kv, Watch)."""
        key = self.consul.key(NODES)
        index = 0
        if not self.consul.call("GET", f"kv/{key}", consistent="")[1]:
            self.consul.put(key, "")
        while True:
            query = {"recurse": "", "wait": f"{WAIT_S}s", "index": index}
            index, pairs = self.consul.call("GET", f"kv/{key}", **query)
            values = (base64.b64decode(pair["Value"] or "").decode() for pair in pairs)
            registered = {value for value in values if value}
            for address in self.engines.keys() - registered:
                self.engines.pop(address).leave()
            for address in registered - self.engines.keys():
                self.engines[address] = Engine(address, self)

    def _follow_leader(self) -> None:
        """Keep `leader` as Consul has it."""
        index = 0
        while True:
            query = {"wait": f"{WAIT_S}s", "index": index}
            index, leader, _ = self.consul.holder(self.consul.key(LEADER), **query)
            if leader and leader != self.leader:
                log("info", f"New leader elected: {leader}")
                self.leader = leader

    def _campaign(self) -> None:
        """Lead whenever that is possible (docker/leadership, campaign)."""
        while True:
            try:
                self._lead_once()
            finally:
                if self.leads:
                    log("info", "Leader Election: Cluster leadership lost")
                self.leads = False

    def _lead_once(self) -> None:
        """Wait for the lock, take it, and return when it is lost.

        As api/lock.go, Lock and monitorLock. Each time has a session of its own.
        """
        if self._session:  # that of the time before
            with contextlib.suppress(OSError):
                self.consul.destroy(self._session)
        ttl_s = self.options.replication_ttl / 2
        self._session = session = self.consul.create_session(ttl_s, "release")
        self._renew(session, ttl_s / 2)
        key = self.consul.key(LEADER)
        index = 0
        while not self.leads:
            index, _, holder = self.consul.holder(key, wait=f"{WAIT_S}s", index=index)
            if holder:
                self.leads = holder == session
                continue
            self.consul.put(key, self.options.advertise, acquire=session)
            index, _, holder = self.consul.holder(key)
            if not holder:  # a lock delay
                time.sleep(LOCK_RETRY_S)  # Consul says nothing when such a delay ends
                index = 0
            self.leads = holder == session
        log("info", "Leader Election: Cluster leadership acquired")
        while holder == session:
            query = {"wait": f"{WAIT_S}s", "index": index, "consistent": ""}
            index, _, holder = self.consul.holder(key, **query)

    def _renew(self, session: str, pause_s: float) -> None:
        """Renew a session in a thread for as long as it is this manager's."""

        def renew() -> None:
            while self._session == session:
                time.sleep(pause_s)  # a session is kept by renewing it in time
                with contextlib.suppress(OSError):
                    self.consul.renew(session)

        threading.Thread(target=renew, daemon=True).start()

    def status(self) -> list[list[str]]:
        """The rows for `docker info`, pairs of key and value (cli/manage.go, statusHandler)."""
        engines = sorted(self.engines.copy().values(), key=lambda engine: engine.name)
        role = [["Role", "primary"]]
        if not self.leads:
            role = [["Role", "replica"], ["Primary", self.leader]]
        return [
            *role,
            ["Strategy", "spread"],
            [
                "Filters",
                "health, port, containerslots, dependency, affinity, constraint, whitelist",
            ],
            ["Nodes", str(len(engines))],
            *(row for engine in engines for row in engine.rows()),
        ]

    def info(self) -> dict[str, object]:
        """The answer to /info (api/handlers.go, getInfo), without most keys that are 0 or empty."""
        engines = list(self.engines.copy().values())
        containers = [container for engine in engines for container in engine.containers]
        running, paused, stopped = count_states(containers)
        healthy = [engine for engine in engines if engine.status == "Healthy"]
        return {
            "ID": "",
            "Containers": len(containers),
            "ContainersRunning": running,
            "ContainersPaused": paused,
            "ContainersStopped": stopped,
            "SystemStatus": self.status(),
            "ServerVersion": VERSION,
            "KernelVersion": platform.release(),
            "OperatingSystem": "linux",
            "Architecture": "amd64",
            "NCPU": sum(engine.cpus for engine in healthy),
            "MemTotal": sum(engine.memory for engine in healthy),
            "Name": socket.gethostname(),
            "Labels": None,
            "Swarm": {
                **{"NodeID": "", "NodeAddr": "", "LocalNodeState": "", "Error": ""},
                **{"ControlAvailable": False, "RemoteManagers": None},
            },
        }

    def answer(self, path: str) -> str:
        """The answer to a GET; raises `LookupError` for a path that this stand-in does not have.

        A manager that does not lead asks the leader, but for /_ping and /info. This raises
        `OSError` if there is no leader, or if it gives no good answer.
        """
        name = re.sub(r"^/v[0-9.]+(?=/)", "", path.partition("?")[0])
        if name == "/_ping":
            return "OK"
        if name == "/info":
            return json.dumps(self.info())
        if not self.leads:
            if not self.leader:  # the real one waits for one
                raise OSError("No elected primary cluster manager")
            host, _, port = self.leader.rpartition(":")
            return get(host, int(port), path, self.client_tls)
        if name == "/version":
            return json.dumps(
                {"Version": VERSION, "ApiVersion": API_VERSION, "Os": "linux", "Arch": "amd64"}
            )
        raise LookupError(f"this is a stand-in for Swarm, which has no {path}")

    def serve(self) -> None:
        """Answer requests at the address of --host; ends the program if it is taken."""
        manager = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            timeout = REQUEST_S  # also of the handshake, which the first read does

            def do_GET(self) -> None:
                try:
                    status, text = 200, manager.answer(self.path)
                except LookupError as error:
                    status, text = 404, str(error)
                except (OSError, http.client.HTTPException) as error:
                    status, text = 500, str(error)
                self.send_response(status)
                kind = "application/json" if text.startswith("{") else "text/plain; charset=utf-8"
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(text.encode())))
                self.end_headers()
                self.wfile.write(text.encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        class Server(ThreadingHTTPServer):
            request_queue_size = 128

            def get_request(self) -> tuple[socket.socket, Any]:
                plain, peer = self.socket.accept()
                if manager.server_tls is None:
                    return plain, peer
                wrapped = manager.server_tls.wrap_socket(
                    plain, server_side=True, do_handshake_on_connect=False
                )
                return wrapped, peer

            def handle_error(self, _: object, peer: object) -> None:
                log("info", f"http: TLS handshake error from {peer}: {sys.exc_info()[1]}")

        listen = re.fullmatch(r"(?:tcp://)?([^/]*):([0-9]+)", self.options.host)
        if not listen:
            fatal(f"bad address to listen on: {self.options.host}")
            return
        log("info", f"Listening for HTTP on {self.options.host}")
        try:
            server = Server((listen[1], int(listen[2])), Handler)
        except OSError as error:
            reason = (error.strerror or "").lower()
            fatal(f"listen tcp {listen[1]}:{listen[2]}: bind: {reason}")
            return
        server.serve_forever()


def manage(options: argparse.Namespace) -> None:
    """`swarm manage`: never returns."""
    if options.tlsverify or options.tls:
        if not (options.tlscert and options.tlskey):
            fatal("--tlscert and --tlskey must be provided when using --tls")
        if options.tlsverify and not options.tlscacert:
            fatal("--tlscacert must be provided when using --tlsverify")
        if not options.tlsverify:
            fatal("this is a stand-in for Swarm, which has no --tls without --tlsverify")
    elif options.tlscert or options.tlskey or options.tlscacert:
        fatal("--tlscert, --tlskey and --tlscacert require the use of either --tls or --tlsverify")
    if options.replication and not options.advertise:
        fatal("--advertise address must be provided when using --leader-election")
    try:
        manager = Manager(options)
    except OSError as error:
        fatal(f"Couldn't load X509 key pair: {error}")
        return
    manager.serve()


def arguments() -> argparse.ArgumentParser:
    """The parser for the flags of cli/flags.go that mean something here; others are an error."""
    parser = argparse.ArgumentParser("swarm", allow_abbrev=False)
    version = "swarm version 1.2.9 (stand-in)"
    parser.add_argument("--version", "-v", action="version", version=version)
    parser.add_argument("--debug", action="store_true")
    verbs = parser.add_subparsers(dest="verb", required=True)
    for verb, work in (("manage", manage), ("join", join)):
        flags = verbs.add_parser(verb, allow_abbrev=False)
        flags.set_defaults(work=work)
        flags.add_argument("discovery", nargs="?", default=os.environ.get("SWARM_DISCOVERY"))
        flags.add_argument(
            "--advertise", "--addr", default=os.environ.get("SWARM_ADVERTISE"), type=address
        )
        flags.add_argument("--heartbeat", type=seconds, default=60.0)
        if verb == "join":
            flags.add_argument("--ttl", type=seconds, default=180.0)
            flags.add_argument("--delay", type=seconds, default=0.0)
            continue
        host = os.environ.get("SWARM_HOST", "tcp://127.0.0.1:2375")
        flags.add_argument("--host", "-H", default=host)
        flags.add_argument("--replication", action="store_true")
        flags.add_argument("--replication-ttl", type=seconds, default=20.0)
        flags.add_argument("--engine-refresh-min-interval", type=seconds, default=30.0)
        flags.add_argument("--engine-refresh-max-interval", type=seconds, default=60.0)
        flags.add_argument("--tls", action="store_true")
        flags.add_argument("--tlsverify", action="store_true")
        for name in ("--tlscacert", "--tlscert", "--tlskey"):
            flags.add_argument(name, default="")
    return parser


def address(text: str) -> str:
    """The type of --advertise: ends the program as Swarm does for what is no address."""
    if not re.fullmatch(r".*:[0-9]{1,5}", text):
        fatal("--advertise should be of the form ip:port or hostname:port")
    return text


def main() -> None:
    print("This is a stand-in for Docker Swarm 1.2.9, for tests only.", file=sys.stderr)
    # A container's first process ignores a signal that it has no handler for; Go's exits with 2.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(2))
    options = arguments().parse_args()
    if not options.discovery:
        verb = options.verb
        fatal(f"discovery required to {verb} a cluster. See 'swarm {verb} --help'.")
    if options.verb == "join" and not options.advertise:
        fatal("missing mandatory --advertise flag")
    options.work(options)


if __name__ == "__main__":
    main()
