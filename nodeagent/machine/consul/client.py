"""Calls the local Consul agent's HTTP API with py-consul.

`LocalConsul` implements the protocol `ConsulAgent` (machine/consul/protocol.py), which documents
its methods. Every request goes through `_call`, which chooses the token, sets the timeout, and
converts errors to HostError. sdk.py sets up the library, and responses.py parses the responses that
`diagnose` also reads.

tests/contract/test_consul.py runs the same tests on a real Consul and on the fake.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import http.client
import re
import socket
import threading
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import AccessDenied, HostError, NoAnswer, Secret
from nodeagent.machine.consul import responses
from nodeagent.machine.consul.protocol import KeysCallback
from nodeagent.machine.model import (
    DEFINITION_DIGEST_KEY,
    ConsulSelf,
    Entries,
    Entry,
    Health,
    JsonObject,
    KeyringAction,
    Member,
    Op,
    Policy,
    Raft,
    RaftPeer,
    RegisteredContainer,
    Service,
    Token,
    is_node_service_id,
    is_published_port_id,
    service_id,
)
from nodeagent.machine.network.api_errors import NOT_CONSUL, REQUEST_ERRORS, ApiError, error_status
from nodeagent.machine.process.helper_process import PKI_PROCESS, OutOfProcess

if TYPE_CHECKING:
    from nodeagent.machine.consul.sdk import ConsulClient, ConsulConnections


TIMEOUT_S = 10  # above the 7 s for which Consul itself holds a request while it has no leader
# A leaving server serves requests for another 5 s, then waits up to 15 s for its removal from Raft
# (consul agent/consul/server.go, `Leave`; agent/consul/config.go, `LeaveDrainTime`).
LEAVE_TIMEOUT_S = 40

# How long Consul holds a blocking query while nothing changes. py-consul adds this time, and
# Consul's jitter, to the timeout.
WATCH_WAIT_S = 300
WATCH_RETRY_S = 0.25  # after an error; without a leader, Consul holds the request for 7 s anyway

GOSSIP_CONNECT_TIMEOUT_S = 0.3  # short, because it is tried in every round without a leader
RPC_CONNECT_TIMEOUT_S = 3.0  # long enough for a lost packet to be retransmitted

ANONYMOUS_SECRET = "anonymous"  # the well-known SecretID of Consul's anonymous token
POLICY_PREFIX = "nodeagent "  # in our policies' descriptions, followed by the rules' digest


# The step `services` compares the registered services with the desired services, including their
# checks. Consul does not return how a check was defined, so the definition is stored in the
# service's metadata, under this key.
CHECK_META_KEY = "nodeagent-check"


class LocalConsul:
    """The Consul agent on 127.0.0.1:8500.

    `tokens` is the file with this node's ACL tokens: `recovery` for requests about the agent
    itself, which work without a leader, and `token` for all others. Without the file, no token is
    sent. `config` is the directory with the agent's certificates.
    """

    def __init__(
        self,
        *,
        port: int = port_numbers.CONSUL_HTTP_PORT,
        tokens: Path = paths.CONSUL_TOKENS,
        config: Path = paths.CONSUL_CONFIG.parent,
    ) -> None:
        self._tokens = tokens
        self._config = config
        self._port = port
        self._check_outputs: dict[str, str] = {}  # each TTL check's last output, by service id

    @functools.cached_property
    def _connections(self) -> ConsulConnections:
        from nodeagent.machine.consul import sdk

        return sdk.ConsulConnections()

    @contextlib.contextmanager
    def _call(
        self, operation: str, token_name: str = "token", timeout_s: float | None = None
    ) -> Iterator[ConsulClient]:
        """Yield a py-consul client that sends the token of this name, and convert its errors.

        Raises NoAnswer if Consul accepts a request and does not respond within `timeout_s`, by
        default TIMEOUT_S, and HostError for any other failure. `operation` completes the error's
        message, "could not … Consul".
        """
        from nodeagent.machine.consul import sdk

        timeout_s = timeout_s or TIMEOUT_S
        token = self._read_token(token_name)
        try:
            with sdk.open_client(self._connections, self._port, token, timeout_s) as client:
                yield client
        except TimeoutError as error:
            raise NoAnswer(operation, "Consul", timeout_s) from error
        except REQUEST_ERRORS as error:
            raise HostError(operation, "Consul", error) from error

    def _read_token(self, name: str) -> str:
        """Return one of the tokens; "" if there is no file, or the token is empty."""
        try:
            tokens = json_text.parse(self._tokens.read_text("utf-8"))
            return str(tokens[name])
        except FileNotFoundError:
            return ""
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise HostError("read", self._tokens, error) from error

    # -- Agent and gossip pool

    def self(self) -> ConsulSelf | None:
        try:
            with self._call("ask", "recovery") as client:
                agent_self = client.agent.self()
        except HostError as error:
            if isinstance(error.__cause__, ConnectionError):
                return None
            if error_status(error.__cause__) == http.client.FORBIDDEN:
                raise AccessDenied("ask", "Consul", error.cause) from error
            raise
        try:
            config = agent_self["Config"]
            return ConsulSelf(
                node_name=config["NodeName"],
                datacenter=config["Datacenter"],
                server=config["Server"],
                address=agent_self["Member"]["Addr"],
                version=config["Version"],
            )
        except (KeyError, TypeError) as error:
            raise HostError("ask", "Consul", NOT_CONSUL) from error

    def leader(self) -> str:
        try:
            with self._call("ask for the leader of") as client:
                return str(client.status.leader() or "")
        except HostError as error:
            if "No known Consul servers" in error.cause:
                return ""
            raise

    def members(self) -> tuple[Member, ...]:
        with self._call("list the members of", "recovery") as client:
            return responses.parse_members(client.agent.members())

    def join(self, address: str) -> None:
        with self._call(f"join {address} to", "recovery") as client:
            client.agent.join(address)

    def leave(self) -> None:
        try:
            with self._call("leave the cluster of", "recovery", LEAVE_TIMEOUT_S) as client:
                client.agent.leave()
        except HostError:
            if self.self() is not None:  # the agent may exit before it has responded
                raise

    def force_leave(self, name: str) -> None:
        try:
            with self._call(f"have {name} leave") as client:
                client.agent.force_leave(name, prune=True)
        except HostError as error:
            if "No node found" not in error.cause and not _is_not_found(error):
                raise

    def reload(self) -> None:
        """Make Consul reload its files, and use a new agent token immediately.

        A reload picks up the token, but Consul 1.8 waits minutes before it retries requests that
        were refused with the old token. Setting the token through the API makes it retry at once.
        """
        with self._call("reload", "recovery") as client:
            client.agent.reload()
            secret = self._read_token("agent")
            if secret:
                client.agent.token.set_agent(secret)

    def change_keyring(self, action: KeyringAction, key: Secret) -> None:
        with self._call(f"{action} a gossip key of") as client:
            keyring_calls = {
                "install": client.operator.keyring_install,
                "use": client.operator.keyring_use,
                "remove": client.operator.keyring_remove,
            }
            keyring_calls[action](key.reveal())

    # -- Catalog

    def nodes(self) -> Mapping[str, str]:
        return {node["Node"]: node["Address"] for node in self._catalog_nodes()}

    def node_ids(self) -> Mapping[str, str]:
        return {node["Node"]: node["ID"] for node in self._catalog_nodes()}

    def _catalog_nodes(self) -> Any:
        with self._call("list the nodes of") as client:
            _, nodes = client.catalog.nodes(consistency="consistent")
            return nodes

    def has_services(self, name: str) -> bool:
        with self._call(f"list the services of {name} in") as client:
            _, node = client.catalog.node(name)
            return node is not None and bool(node["Services"])

    def deregister_node(self, name: str) -> None:
        with self._call(f"deregister {name} from") as client:
            client.catalog.deregister(name)

    def registrations(self, service: str) -> Mapping[str, Service]:
        with self._call(f"look for {service} in") as client:
            _, entries = client.catalog.service(service)
        named = [entry for entry in entries if entry["ServiceName"] == service]
        return services_by_node(named, service)

    def passing_nodes(self, service: str) -> frozenset[str]:
        instances = self._health_entries(service, only_passing=True)
        return _nodes_with_service(instances, service)

    def instances(self, service: str) -> Mapping[str, bool]:
        instances = self._health_entries(service)
        is_healthy: dict[str, bool] = {}
        for instance in instances:
            registered = instance["Service"]
            address = registered["Address"] or instance["Node"]["Address"]
            port = registered.get("Port", 0)  # since 1.14 it is left out if there is none
            statuses = [check["Status"] for check in instance["Checks"]]
            is_healthy[f"{address}:{port}"] = all(status == "passing" for status in statuses)
        return is_healthy

    def _health_entries(self, service: str, *, only_passing: bool = False) -> list[JsonObject]:
        """Return the instances of the service with exactly this name, with their checks.

        Consul ignores the case of the name, and any worker may register a `Swarm-Manager`.
        """
        with self._call(f"look for {service} in") as client:
            _, entries = client.health.service(service, passing=only_passing)
        return [entry for entry in entries if entry["Service"]["Service"] == service]

    # -- Raft

    def min_quorum(self) -> int:
        with self._call("read the autopilot's settings of") as client:
            settings = client.operator.autopilot_configuration()
            return int(settings.get("MinQuorum", 0))

    def set_min_quorum(self, servers: int) -> None:
        with self._call("set the autopilot's min_quorum of") as client:
            # Consul resets every setting that is left out, and py-consul's call can send only the
            # settings that it knows.
            settings = client.operator.autopilot_configuration()
            settings["MinQuorum"] = servers
            client.put_json("operator/autopilot/configuration", settings)

    def voters(self) -> Mapping[str, str]:
        with self._call("list the servers of") as client:
            servers = client.operator.raft_config()["Servers"]
        names = {}
        for server in servers:
            if server["Voter"]:
                names[server["ID"]] = server["Node"]
        return names

    def raft(self) -> Raft:
        """Read this server's own statistics.

        Consul returns other Raft data, such as the servers' names, only after it has heard from a
        leader since it started. This also applies to stale reads.
        """
        with self._call("ask for the raft of", "recovery") as client:
            stats = responses.raft_stats(client.agent.self())
        servers = sorted(responses.raft_servers(stats))
        voters = [server for server in servers if server.is_voter]
        return Raft(
            term=int(stats.get("last_log_term", 0)),
            index=int(stats.get("last_log_index", 0)),
            peers=tuple(RaftPeer(server.id, server.address, server.address) for server in voters),
        )

    # -- Probes of other nodes

    def is_rpc_port_open(self, address: str) -> bool:
        rpc = (address, port_numbers.CONSUL_RPC_PORT)
        try:
            with socket.create_connection(rpc, RPC_CONNECT_TIMEOUT_S):
                return True
        except OSError:
            return False

    def probe_gossip(self, address: str) -> str:
        gossip = (address, port_numbers.CONSUL_GOSSIP_PORT)
        try:
            # Connect first: if nothing listens there, Consul would try for many seconds.
            with socket.create_connection(gossip, GOSSIP_CONNECT_TIMEOUT_S):
                pass
            self.join(address)
        except HostError as error:
            if responses.WRONG_GOSSIP_KEY in error.cause:
                return error.cause
        except OSError:
            pass  # the caller learns from gossip that the node is down
        return ""

    def probe_tls(self, address: str, name: str) -> str:
        module = "nodeagent.machine.consul.tls_handshake"
        handshake = OutOfProcess(module, "TlsHandshake", process=PKI_PROCESS)
        return str(handshake.certificate_error(self._config, address, name))

    def probe_leader(self, address: str, name: str) -> str:
        from nodeagent.machine.consul import remote_leader

        return remote_leader.ask(self._config, address, name, RPC_CONNECT_TIMEOUT_S)

    # -- Keys and sessions

    def get(self, *prefixes: str) -> Entries:
        with self._call(f"read {prefixes[0]} from") as client:
            if len(prefixes) == 1:
                _, pairs = client.kv.get(prefixes[0], recurse=True, consistency="consistent")
            else:
                pairs = _read_prefixes(client, prefixes)
        entries = {}
        for pair in pairs or ():
            value = pair["Value"] or b""
            entries[pair["Key"]] = Entry(
                value=value.decode("utf-8", "replace"),
                index=pair["ModifyIndex"],
                session=pair.get("Session", ""),
            )
        return entries

    def transact(self, *ops: Op) -> bool:
        payload = [op.to_json() for op in ops]
        try:
            with self._call("write to") as client:
                client.txn.put(payload)
        except HostError as error:
            if _is_conflict(error):
                return False
            raise
        return True

    def create_session(self, name: str, ttl_s: int) -> str:
        with self._call("open a session in") as client:
            return str(client.session.create(name, ttl=ttl_s, lock_delay=0))

    def renew_session(self, session: str) -> bool:
        try:
            with self._call("renew a session in") as client:
                client.session.renew(session)
        except HostError as error:
            if _is_not_found(error):
                return False
            raise
        return True

    def destroy_session(self, session: str) -> None:
        with _ignore_not_found(), self._call("close a session in") as client:
            client.session.destroy(session)

    def watch(self, prefix: str, on_change: KeysCallback, stop: threading.Event) -> None:
        """Report the changed keys below `prefix` that this node's token may read.

        A blocking query returns on any change below the prefix, so the results are compared. The
        first response, and the first after an outage, have nothing to be compared with.
        """
        index = None  # of the last response; the next query blocks until the index is higher
        known: dict[str, int] | None = None
        token = ""  # of the last query
        while not stop.is_set():
            try:
                last_token, token = token, self._read_token("token")
                if token != last_token:  # the new token may be allowed to read more keys
                    index = None
                with self._call(f"watch {prefix} in") as client:
                    index, pairs = client.kv.get(
                        prefix, recurse=True, index=index, wait=f"{WATCH_WAIT_S}s"
                    )
            except HostError:
                index = None
                known = None
                stop.wait(WATCH_RETRY_S)
                continue
            current = {pair["Key"]: pair["ModifyIndex"] for pair in pairs or ()}
            if known is None:
                on_change(None)
            elif known != current:
                on_change(frozenset(key for key, _index in known.items() ^ current.items()))
            known = current

    # -- This node's services

    def services(self) -> Mapping[str, Service]:
        """A service that has lost its check is returned without one, and is registered again."""
        with self._call("list this node's services in") as client:
            entries = client.agent.services()
            checks = client.agent.checks()
        services = {}
        for id_, entry in entries.items():
            if not is_node_service_id(id_):
                continue
            service = parse_service(entry)
            if f"service:{id_}" not in checks:
                service = replace(service, tcp="", ttl_s=0)
            services[id_] = service
        return services

    def register(self, service: Service) -> None:
        self._check_outputs.pop(service.id, None)
        with self._call(f"register {service.name} in") as client:
            client.agent.service.register(**_register_arguments(service))

    def deregister(self, service_id: str) -> None:
        try:
            with self._call(f"deregister {service_id} from") as client:
                client.agent.service.deregister(service_id)
        except HostError as error:
            # For an unknown service, 1.8 with ACLs returns this error; since 1.14 it is a 404.
            if "Unknown service" not in error.cause and not _is_not_found(error):
                raise

    def update_ttl_check(self, service_id: str, health: Health, note: str) -> None:
        """Update the check; if its output is new, set another status first.

        The agent delays sending a new output to the servers by minutes, unless the status changes:
        https://developer.hashicorp.com/consul/docs/agent/config/config-files#check_update_interval
        """
        check_id = f"service:{service_id}"
        with self._call(f"renew the check of {service_id} in") as client:
            checks = client.agent.check
            update = {
                "passing": checks.ttl_pass,
                "warning": checks.ttl_warn,
                "critical": checks.ttl_fail,
            }
            if self._check_outputs.get(service_id) != note:
                other: Health = "critical" if health == "warning" else "warning"
                update[other](check_id, notes=note)
            update[health](check_id, notes=note)
            self._check_outputs[service_id] = note

    def container_services(self) -> Mapping[str, RegisteredContainer]:
        with self._call("list the containers' services in") as client:
            entries = client.agent.services()
            checks = client.agent.checks()
        return _registered_containers(entries, checks)

    def register_container(self, definition: JsonObject) -> None:
        """Send the definition as it is: py-consul's call takes only the fields that it knows."""
        replace_checks = ("replace-existing-checks", "true")
        with self._call(f"register {definition['Name']} in") as client:
            client.put_json("agent/service/register", definition, replace_checks)

    # -- ACL tokens and policies

    def knows_token(self) -> bool | None:
        """Read this node's token; if Consul does not have it, read the anonymous token.

        The first leader of a cluster creates the servers' token, and then the anonymous one (consul
        agent/consul/leader.go, `initializeACLs`). If the anonymous token is missing, it is too
        early to know. If it exists, this node's token is read again: the leader may have created
        both in between.
        """
        is_known = self._token_exists()
        if is_known is not False:
            return is_known
        if not self._token_exists(ANONYMOUS_SECRET):
            return None
        return self._token_exists()

    def _token_exists(self, secret: str | None = None) -> bool | None:
        """Whether a token with this secret is in Consul; by default this node's token.

        None while Consul's ACL system is not ready.
        """
        try:
            with self._call("read this node's token in") as client:
                return client.acl.token.read_self(token=secret) is not None
        except HostError as error:
            # Before 1.11, each server returns this for a while after the first election.
            if "legacy mode" in error.cause:
                return None
            if error_status(error.__cause__) == http.client.FORBIDDEN:
                return False
            raise

    def denies_token(self) -> bool:
        try:
            with self._call("ask") as client:
                client.agent.self()
        except HostError as error:
            if error_status(error.__cause__) == http.client.FORBIDDEN:
                return True
            raise
        return False

    def policies(self) -> Mapping[str, str]:
        with self._call("list the ACL policies of") as client:
            policies = client.acl.policy.list()
        digests = {}
        for policy in policies:
            description = policy["Description"]
            if description.startswith(POLICY_PREFIX):
                digests[policy["Name"]] = description.removeprefix(POLICY_PREFIX)
        return digests

    def put_policy(self, policy: Policy) -> None:
        fields = {
            "name": policy.name,
            "description": f"{POLICY_PREFIX}{policy.digest}",
            "rules": _policy_rules(policy),
        }
        with self._call(f"set the ACL policy {policy.name} of") as client:
            try:  # most policies are new, and listing all of them gets slower with every node
                client.acl.policy.create(**fields)
            except ApiError as error:
                if "already exists" not in str(error):
                    raise
                ids = {entry["Name"]: entry["ID"] for entry in client.acl.policy.list()}
                client.acl.policy.update(ids[policy.name], **fields)

    def delete_policy(self, name: str) -> None:
        with _ignore_not_found(), self._call(f"delete the ACL policy {name} of") as client:
            for policy in client.acl.policy.list():
                if policy["Name"] == name:
                    client.acl.policy.delete(policy["ID"])

    def tokens(self) -> Mapping[str, Token]:
        with self._call("list the tokens of") as client:
            entries = client.acl.token.list()
        tokens = {}
        for entry in entries:
            accessor = entry["AccessorID"]
            policies = entry.get("Policies") or ()
            names = sorted(policy["Name"] for policy in policies)
            tokens[accessor] = Token(accessor, tuple(names), entry["Description"])
        return tokens

    def put_token(self, token: Token) -> None:
        fields = {
            "accessor_id": token.accessor,
            "description": token.description,
            "policies_name": list(token.policies),
        }
        with self._call(f"set the token for {token.description} of") as client:
            if _has_token(client, token.accessor):
                client.acl.token.update(**fields)
            else:
                secret = token.secret.reveal() if token.secret else None
                client.acl.token.create(**fields, secret_id=secret)

    def delete_token(self, accessor: str) -> None:
        with _ignore_not_found(), self._call(f"delete the token {accessor} of") as client:
            client.acl.token.delete(accessor)


def _read_prefixes(client: ConsulClient, prefixes: tuple[str, ...]) -> list[JsonObject]:
    """Return the keys below several prefixes as `kv.get` does, with the values as bytes.

    They are read in one transaction, which costs the servers no more than a single read.
    py-consul's `txn.put` cannot request a consistent read.
    """
    reads = [{"KV": {"Verb": "get-tree", "Key": prefix}} for prefix in prefixes]
    results = client.put_json("txn", reads, ("consistent", "1"))["Results"]
    pairs = [result["KV"] for result in results or ()]
    return [{**pair, "Value": base64.b64decode(pair["Value"] or "")} for pair in pairs]


def _has_token(client: ConsulClient, accessor: str) -> bool:
    try:
        return client.acl.token.read(accessor) is not None
    except ApiError as error:
        if "not found" in str(error):  # 1.8 returns a 403 with this text
            return False
        raise


def _is_not_found(error: HostError) -> bool:
    return error_status(error.__cause__) == http.client.NOT_FOUND


def _is_conflict(error: HostError) -> bool:
    """Whether a transaction was refused because a check on a key failed.

    Consul also returns 409 for a transaction that the token does not allow.
    """
    is_forbidden = "Permission denied" in error.cause
    return error_status(error.__cause__) == http.client.CONFLICT and not is_forbidden


@contextlib.contextmanager
def _ignore_not_found() -> Iterator[None]:
    """Ignore a 404: another server, or this one before it was killed, has deleted the object."""
    try:
        yield
    except HostError as error:
        if not _is_not_found(error):
            raise


def _policy_rules(policy: Policy) -> JsonObject:
    """Return the rules of an ACL policy in Consul's JSON form: by resource type, then by name."""
    rules: JsonObject = {}
    for kind, name, level in policy.rules:
        rules_of_kind = rules.setdefault(kind, {})
        rules_of_kind[name] = {"policy": level}
    return rules


# -- Service registrations


def _register_arguments(service: Service) -> JsonObject:
    """Return the arguments of py-consul's `agent.service.register` for a service and its check.

    The check starts as passing, because the step registers a service once its port is in use.
    """
    if service.tcp:
        definition = f"tcp {service.tcp}"
        check = {"TCP": service.tcp, "Interval": "10s", "Timeout": "5s"}
    else:
        definition = f"ttl {service.ttl_s}"
        check = {"TTL": f"{service.ttl_s}s"}
    return {
        "name": service.name,
        "service_id": service.id,
        "port": service.port,
        "tags": list(service.tags),
        "meta": {**service.meta, CHECK_META_KEY: definition},
        "check": {"Status": "passing", **check},
    }


def parse_service(entry: JsonObject) -> Service:
    """Parse one entry of `GET /v1/agent/services`.

    Its meta may contain anything, because root on any worker can register services. An invalid
    check definition counts as no check.
    """
    meta = dict(json_text.nested_object(entry, "Meta"))
    kind, _, value = meta.pop(CHECK_META_KEY, "").partition(" ")
    is_ttl = kind == "ttl" and re.fullmatch("[0-9]{1,6}", value)
    return Service(
        name=entry["Service"],
        port=entry.get("Port", 0),
        tags=tuple(entry.get("Tags") or ()),
        meta=meta,
        tcp=value if kind == "tcp" else "",
        ttl_s=int(value) if is_ttl else 0,
    )


def services_by_node(entries: Iterable[JsonObject], name: str) -> dict[str, Service]:
    """Parse `GET /v1/catalog/service/NAME`, where the same fields have other names.

    Only the service that a node's own nodeagent registers is returned. Other programs can register
    services with the same name on that node, under other ids.
    """
    services = {}
    for entry in entries:
        if entry["ServiceID"] == service_id(name):
            services[entry["Node"]] = parse_service(
                {
                    "Service": entry["ServiceName"],
                    "Port": entry["ServicePort"],
                    "Tags": entry["ServiceTags"],
                    "Meta": entry["ServiceMeta"],
                }
            )
    return services


def _nodes_with_service(instances: Iterable[JsonObject], name: str) -> frozenset[str]:
    """Return the nodes whose own service of this name is in `GET /v1/health/service/NAME`."""
    nodes = set()
    for instance in instances:
        if instance["Service"]["ID"] == service_id(name):
            nodes.add(instance["Node"]["Node"])
    return frozenset(nodes)


def _registered_containers(
    entries: JsonObject, checks: JsonObject
) -> dict[str, RegisteredContainer]:
    """Parse the containers' services in `GET /v1/agent/services` and `GET /v1/agent/checks`."""
    critical = {check["ServiceID"] for check in checks.values() if check["Status"] == "critical"}
    services = {}
    for id_, entry in entries.items():
        if is_published_port_id(id_):
            digest = json_text.nested_object(entry, "Meta").get(DEFINITION_DIGEST_KEY, "")
            services[id_] = RegisteredContainer(digest, id_ in critical)
    return services
