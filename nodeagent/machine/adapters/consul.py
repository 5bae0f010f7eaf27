"""The local Consul agent, by its HTTP API.

`LocalConsul` fulfils the protocol `ConsulAgent` (machine/protocols.py), which says what its methods
return. Every call passes `_call`: it shows a token, sets the time-out, and turns the errors of the
client into HostError. Its first argument completes the sentence "could not … Consul" of that error.
consul_client.py decides what is sent to whom, consul_services.py how a service is registered, and
machine/consul_api.py reads answers that `diagnose` gets, too.

tests/contract/test_consul.py holds this adapter and its fake to a real Consul.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodeagent import paths
from nodeagent.errors import Denied, HostError, NoAnswer, Secret
from nodeagent.machine import consul_api, json_text
from nodeagent.machine.adapters.consul_client import (
    NOT_CONSUL,
    ConsulClient,
    ConsulRefusedError,
    NotConsulError,
)
from nodeagent.machine.adapters.consul_services import (
    nodes_with,
    registered_containers,
    registration,
    service_of,
    services_by_node,
)
from nodeagent.machine.adapters.helper_process import OutOfProcess, Process
from nodeagent.machine.model import (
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
    Registered,
    Service,
    Token,
    is_own_service,
)

TIMEOUT_S = 10  # above the 7 s for which Consul itself holds a call that finds no leader
# A server answers requests on for 5 s, then waits up to 15 s for the others to have taken its vote
# (consul agent/consul/server.go, `Leave`; agent/consul/config.go, `LeaveDrainTime`).
LEAVE_TIMEOUT_S = 40

WATCH_S = 300  # for which Consul holds a blocking query while nothing changes
JITTER_S = WATCH_S / 16  # that it adds to this, at most
WATCH_RETRY_S = 0.25  # while Consul does not answer; without a leader it holds the call for 7 s

KNOCK_S = 0.3  # it is asked in every round without a leader, which should not wait for it
OPEN_S = 3.0  # longer than a lost packet takes to be sent again

# What the client raises for a call that fails, and for an answer that is not JSON.
CLIENT_ERRORS = (
    ConsulRefusedError,
    NotConsulError,
    OSError,
    http.client.HTTPException,
    ValueError,
)

ANONYMOUS = "anonymous"  # the secret of the token of whoever shows none; no secret at all
POLICY = "nodeagent "  # what the descriptions of our policies begin with; then the rules' digest


class LocalConsul:
    """The Consul agent on 127.0.0.1:8500.

    `tokens` is a file with the tokens to show: `recovery` for what concerns the agent itself,
    which works without a leader, and `token` for the rest. Without the file none is shown.
    `config` is the directory with the agent's certificates.
    """

    def __init__(
        self,
        *,
        port: int = paths.CONSUL_HTTP_PORT,
        tokens: Path = paths.CONSUL_TOKENS,
        config: Path = paths.CONSUL_CONFIG.parent,
        with_keys: Process | None = None,
    ) -> None:
        """`with_keys` is a process that has OpenSSL; without it, one is started when needed."""
        self._tokens = tokens
        self._config = config
        self._port = port
        self._client = ConsulClient(port, TIMEOUT_S)
        greeting = "nodeagent.machine.adapters.consul_tls_handshake"
        self._greeter = OutOfProcess(greeting, "Greeter", process=with_keys)
        self._notes: dict[str, str] = {}  # what `vouch` said last, by the service's id

    @contextlib.contextmanager
    def _call(
        self, operation: str, token: str = "token", timeout_s: float | None = None
    ) -> Iterator[ConsulClient]:
        """The one gate for every call, with the client's errors made ours.

        Raises NoAnswer where Consul takes the call and does not answer within `timeout_s`, by
        default TIMEOUT_S, and HostError for any other failure, with the client's as its cause.
        """
        timeout_s = timeout_s or TIMEOUT_S
        self._client.timeout_s = timeout_s
        self._client.token = self._token(token)
        try:
            yield self._client
        except TimeoutError as error:
            raise NoAnswer(operation, "Consul", timeout_s) from error
        except CLIENT_ERRORS as error:
            raise HostError(operation, "Consul", error) from error

    def _token(self, name: str) -> str:
        """Read one of the tokens; "" where there is no file, or the token is empty."""
        try:
            tokens = json_text.parse(self._tokens.read_text("utf-8"))
            return str(tokens[name])
        except FileNotFoundError:
            return ""
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise HostError("read", self._tokens, error) from error

    # -- this agent, and the members of its gossip pool

    def self(self) -> ConsulSelf | None:
        try:
            with self._call("ask", "recovery") as client:
                answer = client.get("agent/self")
        except HostError as error:
            if isinstance(error.__cause__, ConnectionError):
                return None
            if _status(error) == http.client.FORBIDDEN:
                raise Denied("ask", "Consul", error.cause) from error
            raise
        try:
            config = answer["Config"]
            return ConsulSelf(
                node_name=config["NodeName"],
                datacenter=config["Datacenter"],
                server=config["Server"],
                address=answer["Member"]["Addr"],
                version=config["Version"],
            )
        except (KeyError, TypeError) as error:
            raise HostError("ask", "Consul", NOT_CONSUL) from error

    def leader(self) -> str:
        try:
            with self._call("ask for the leader of") as client:
                return str(client.get("status/leader") or "")
        except HostError as error:
            if "No known Consul servers" in error.cause:
                return ""
            raise

    def members(self) -> tuple[Member, ...]:
        with self._call("list the members of", "recovery") as client:
            return consul_api.members_in(client.get("agent/members"))

    def join(self, address: str) -> None:
        with self._call(f"join {address} to", "recovery") as client:
            client.put(f"agent/join/{address}")

    def leave(self) -> None:
        try:
            with self._call("leave the cluster of", "recovery", LEAVE_TIMEOUT_S) as client:
                client.put("agent/leave")
        except HostError:
            if self.self() is not None:  # its answer may end with it
                raise

    def force_leave(self, name: str) -> None:
        try:
            with self._call(f"have {name} leave") as client:
                client.put(f"agent/force-leave/{name}", prune=1)
        except HostError as error:
            if "No node found" not in error.cause and not _is_not_found(error):
                raise

    def reload(self) -> None:
        """Have Consul read its files again, and take a new agent token at once.

        A reload takes the token, yet what was refused with the old one is tried again only after
        minutes. Setting the token by its own call has it tried at once (1.8).
        """
        with self._call("reload", "recovery") as client:
            client.put("agent/reload")
            secret = self._token("agent")
            if secret:
                client.put("agent/token/agent", {"Token": secret})

    def change_keyring(self, action: KeyringAction, key: Secret) -> None:
        with self._call(f"{action} a gossip key of") as client:
            change = {"install": client.post, "use": client.put, "remove": client.delete}[action]
            change("operator/keyring", {"Key": key.reveal()})

    # -- the catalogue: nodes, and what they offer

    def nodes(self) -> Mapping[str, str]:
        return {node["Node"]: node["Address"] for node in self._catalogue()}

    def node_ids(self) -> Mapping[str, str]:
        return {node["Node"]: node["ID"] for node in self._catalogue()}

    def _catalogue(self) -> Any:
        with self._call("list the nodes of") as client:
            return client.get("catalog/nodes", consistent=1)

    def has_services(self, name: str) -> bool:
        with self._call(f"list the services of {name} in") as client:
            node = client.get(f"catalog/node/{name}")
            return node is not None and bool(node["Services"])

    def deregister_node(self, name: str) -> None:
        with self._call(f"deregister {name} from") as client:
            client.put("catalog/deregister", {"Node": name})

    def registrations(self, service: str) -> Mapping[str, Service]:
        with self._call(f"look for {service} in") as client:
            entries = client.get(f"catalog/service/{service}")
        named = [entry for entry in entries if entry["ServiceName"] == service]
        return services_by_node(named, service)

    def passing(self, service: str) -> frozenset[str]:
        instances = self._instances(service, passing=1)
        return nodes_with(instances, service)

    def instances(self, service: str) -> Mapping[str, bool]:
        instances = self._instances(service)
        is_healthy: dict[str, bool] = {}
        for instance in instances:
            registered = instance["Service"]
            address = registered["Address"] or instance["Node"]["Address"]
            port = registered.get("Port", 0)  # since 1.14 a service without one lacks it
            statuses = [check["Status"] for check in instance["Checks"]]
            is_healthy[f"{address}:{port}"] = all(status == "passing" for status in statuses)
        return is_healthy

    def _instances(self, service: str, **parameters: object) -> list[JsonObject]:
        """Return a service's entries, without those of one whose name only has other capitals.

        Consul finds both, and any worker may register a `Swarm-Manager`.
        """
        with self._call(f"look for {service} in") as client:
            entries = client.get(f"health/service/{service}", **parameters)
        return [entry for entry in entries if entry["Service"]["Service"] == service]

    # -- raft, whose configuration says who votes

    def min_quorum(self) -> int:
        with self._call("read the autopilot's settings of") as client:
            settings = client.get("operator/autopilot/configuration")
            return int(settings.get("MinQuorum", 0))

    def set_min_quorum(self, servers: int) -> None:
        with self._call("set the autopilot's min_quorum of") as client:
            # All settings are sent, for Consul makes zeros of what is left out.
            settings = client.get("operator/autopilot/configuration")
            settings["MinQuorum"] = servers
            client.put("operator/autopilot/configuration", settings)

    def voters(self) -> Mapping[str, str]:
        with self._call("list the servers of") as client:
            servers = client.get("operator/raft/configuration")["Servers"]
        names = {}
        for server in servers:
            if server["Voter"]:
                names[server["ID"]] = server["Node"]
        return names

    def raft(self) -> Raft:
        """Read this server's own statistics.

        Whatever else Consul has of raft, such as the servers' names, it tells only once it has
        heard from a leader since its start, also where the answer may be stale.
        """
        with self._call("ask for the raft of", "recovery") as client:
            stats = consul_api.raft_stats(client.get("agent/self"))
        servers = sorted(consul_api.raft_servers(stats))
        voters = [server for server in servers if server.is_voter]
        return Raft(
            term=int(stats.get("last_log_term", 0)),
            index=int(stats.get("last_log_index", 0)),
            peers=tuple(RaftPeer(server.id, server.address, server.address) for server in voters),
        )

    # -- other nodes, which this one calls without Consul's help

    def is_open(self, address: str) -> bool:
        rpc = (address, paths.CONSUL_RPC_PORT)
        try:
            with socket.create_connection(rpc, OPEN_S):
                return True
        except OSError:
            return False

    def knock(self, address: str) -> str:
        gossip = (address, paths.CONSUL_GOSSIP_PORT)
        try:
            # Or Consul would try for many seconds, were nobody there.
            with socket.create_connection(gossip, KNOCK_S):
                pass
            self.join(address)
        except HostError as error:
            if consul_api.WRONG_GOSSIP_KEY in error.cause:
                return error.cause
        except OSError:
            pass  # the caller learns from gossip that nobody is there
        return ""

    def greet(self, address: str, name: str) -> str:
        return str(self._greeter.greet(self._config, address, name))

    # -- keys and sessions

    def get(self, *prefixes: str) -> Entries:
        with self._call(f"read {prefixes[0]} from") as client:
            if len(prefixes) == 1:
                rows = client.get(f"kv/{prefixes[0]}", recurse=1, consistent=1)
            else:  # at once, which costs the servers no more
                reads = [{"KV": {"Verb": "get-tree", "Key": prefix}} for prefix in prefixes]
                results = client.put("txn", reads, consistent=1)["Results"]
                rows = [result["KV"] for result in results or ()]
        entries = {}
        for row in rows or ():
            value = base64.b64decode(row["Value"] or "")
            entries[row["Key"]] = Entry(
                value=value.decode("utf-8", "replace"),
                index=row["ModifyIndex"],
                session=row.get("Session", ""),
            )
        return entries

    def transact(self, *ops: Op) -> bool:
        payload = [{"KV": _operation(op)} for op in ops]
        try:
            with self._call("write to") as client:
                client.put("txn", payload)
        except HostError as error:
            if _is_conflict(error):
                return False
            raise
        return True

    def create_session(self, name: str, ttl_s: int) -> str:
        with self._call("open a session in") as client:
            session = client.put(
                "session/create", {"Name": name, "TTL": f"{ttl_s}s", "LockDelay": "0s"}
            )
            return str(session["ID"])

    def renew_session(self, session: str) -> bool:
        try:
            with self._call("renew a session in") as client:
                client.put(f"session/renew/{session}")
        except HostError as error:
            if _is_not_found(error):
                return False
            raise
        return True

    def destroy_session(self, session: str) -> None:
        with _unless_gone(), self._call("close a session in") as client:
            client.put(f"session/destroy/{session}")

    def watch(self, prefix: str, wake: Callable[[], None], stop: threading.Event) -> None:
        """Wake whenever a key below `prefix` has changed that this node's token may read.

        A blocking query ends on any change there, so the answers are compared. After an outage it
        wakes in any case: it may have been the first election of a new cluster, and what changed in
        the meantime cannot be told.
        """
        client = ConsulClient(self._port, TIMEOUT_S)
        index = None  # of the last answer; Consul holds the next query until there is a higher one
        known: dict[str, int] | None = None
        was_lost = False
        while not stop.is_set():
            try:
                client.token = self._token("token")
                client.timeout_s = TIMEOUT_S + (WATCH_S + JITTER_S if index else 0)
                rows = client.get(f"kv/{prefix}", recurse=1, index=index, wait=f"{WATCH_S}s")
                index = client.index
            except (*CLIENT_ERRORS, HostError):
                index = None
                was_lost = True
                stop.wait(WATCH_RETRY_S)
                continue
            current = {row["Key"]: row["ModifyIndex"] for row in rows or ()}
            has_changed = known is not None and known != current
            if was_lost or has_changed:
                wake()
            known = current
            was_lost = False

    # -- this node's services

    def services(self) -> Mapping[str, Service]:
        """A service that has lost its check differs from the one registered, and is made anew."""
        with self._call("list this node's services in") as client:
            entries = client.get("agent/services")
            checks = client.get("agent/checks")
        services = {}
        for id_, entry in entries.items():
            if not is_own_service(id_):
                continue
            service = service_of(entry)
            if f"service:{id_}" not in checks:
                service = replace(service, tcp="", ttl_s=0)
            services[id_] = service
        return services

    def register(self, service: Service) -> None:
        self._notes.pop(service.id, None)
        with self._call(f"register {service.name} in") as client:
            client.put("agent/service/register", registration(service))

    def deregister(self, service_id: str) -> None:
        try:
            with self._call(f"deregister {service_id} from") as client:
                client.put(f"agent/service/deregister/{service_id}")
        except HostError as error:
            # With ACLs on, 1.8 minds that; since 1.14 it is a 404.
            if "Unknown service" not in error.cause and not _is_not_found(error):
                raise

    def update_ttl_check(self, service_id: str, health: Health, note: str) -> None:
        """Set the check, by way of another status where the note is new.

        The servers hear of a new note minutes later, unless the status changes with it:
        https://developer.hashicorp.com/consul/docs/agent/config/config-files#check_update_interval
        """
        check_id = f"service:{service_id}"
        with self._call(f"renew the check of {service_id} in") as client:
            verb = {"warning": "warn", "critical": "fail", "passing": "pass"}
            if self._notes.get(service_id) != note:
                other: Health = "critical" if health == "warning" else "warning"
                client.put(f"agent/check/{verb[other]}/{check_id}", note=note)
            client.put(f"agent/check/{verb[health]}/{check_id}", note=note)
            self._notes[service_id] = note

    def container_services(self) -> Mapping[str, Registered]:
        with self._call("list the containers' services in") as client:
            entries = client.get("agent/services")
            checks = client.get("agent/checks")
        return registered_containers(entries, checks)

    def register_container(self, definition: JsonObject) -> None:
        replace_checks = {"replace-existing-checks": "true"}
        with self._call(f"register {definition['Name']} in") as client:
            client.put("agent/service/register", definition, **replace_checks)

    # -- tokens and policies

    def knows_token(self) -> bool | None:
        """Ask for the token that is shown; if Consul does not have it, ask for the anonymous one.

        The first leader of a cluster makes the servers' token, and then the anonymous one (consul
        agent/consul/leader.go, `initializeACLs`). Without the anonymous one it is too early to
        tell. With it, the first question is repeated: the leader may have made both in between.
        """
        is_known = self._is_known()
        if is_known is not False:
            return is_known
        if not self._is_known(ANONYMOUS):
            return None
        return self._is_known()

    def _is_known(self, secret: str | None = None) -> bool | None:
        """Whether a token with this secret is in Consul; by default the one that is shown.

        None where Consul has no access rules yet.
        """
        try:
            with self._call("read this node's token in") as client:
                client.token = secret or client.token
                return client.get("acl/token/self") is not None
        except HostError as error:
            # So says each server before 1.11 for a while after the first leader.
            if "legacy mode" in error.cause:
                return None
            if _status(error) == http.client.FORBIDDEN:
                return False
            raise

    def policies(self) -> Mapping[str, str]:
        with self._call("list the access policies of") as client:
            policies = client.get("acl/policies")
        digests = {}
        for policy in policies:
            description = policy["Description"]
            if description.startswith(POLICY):
                digests[policy["Name"]] = description.removeprefix(POLICY)
        return digests

    def put_policy(self, policy: Policy) -> None:
        values = {
            "Name": policy.name,
            "Description": f"{POLICY}{policy.digest}",
            "Rules": json.dumps(_rules_of(policy)),
        }
        with self._call(f"set the access policy {policy.name} of") as client:
            try:  # most are new, and to list all for each would take longer with every node
                client.put("acl/policy", values)
            except ConsulRefusedError as error:
                if "already exists" not in str(error):
                    raise
                ids = {entry["Name"]: entry["ID"] for entry in client.get("acl/policies")}
                id_ = ids[policy.name]
                client.put(f"acl/policy/{id_}", {"ID": id_, **values})

    def delete_policy(self, name: str) -> None:
        with _unless_gone(), self._call(f"delete the access policy {name} of") as client:
            for policy in client.get("acl/policies"):
                if policy["Name"] == name:
                    client.delete(f"acl/policy/{policy['ID']}")

    def tokens(self) -> Mapping[str, Token]:
        with self._call("list the tokens of") as client:
            entries = client.get("acl/tokens")
        tokens = {}
        for entry in entries:
            accessor = entry["AccessorID"]
            policies = entry.get("Policies") or ()
            names = sorted(policy["Name"] for policy in policies)
            tokens[accessor] = Token(accessor, tuple(names), entry["Description"])
        return tokens

    def put_token(self, token: Token) -> None:
        values: JsonObject = {
            "AccessorID": token.accessor,
            "Description": token.description,
            "Policies": [{"Name": name} for name in token.policies],
        }
        with self._call(f"set the token for {token.description} of") as client:
            if _has_token(client, token.accessor):
                client.put(f"acl/token/{token.accessor}", values)
                return
            if token.secret:
                values["SecretID"] = token.secret.reveal()
            client.put("acl/token", values)

    def delete_token(self, accessor: str) -> None:
        with _unless_gone(), self._call(f"delete the token {accessor} of") as client:
            client.delete(f"acl/token/{accessor}")


def _has_token(client: ConsulClient, accessor: str) -> bool:
    try:
        return client.get(f"acl/token/{accessor}") is not None
    except ConsulRefusedError as error:
        if "not found" in str(error):  # 1.8 forbids it with these words
            return False
        raise


def _status(error: HostError) -> int:
    """Return the status of Consul's answer; 0 where there was none."""
    return getattr(error.__cause__, "status", 0)


def _is_not_found(error: HostError) -> bool:
    return _status(error) == http.client.NOT_FOUND


def _is_conflict(error: HostError) -> bool:
    """Whether a transaction was refused because a key is not as it expects.

    What the token does not allow is a 409 as well.
    """
    is_forbidden = "Permission denied" in error.cause
    return _status(error) == http.client.CONFLICT and not is_forbidden


@contextlib.contextmanager
def _unless_gone() -> Iterator[None]:
    """What is to be deleted may be gone already: another server, or this one before a kill."""
    try:
        yield
    except HostError as error:
        if not _is_not_found(error):
            raise


def _rules_of(policy: Policy) -> JsonObject:
    """The rules of an access policy as Consul takes them: by kind, and there by name."""
    rules: JsonObject = {}
    for kind, name, level in policy.rules:
        rules_of_kind = rules.setdefault(kind, {})
        rules_of_kind[name] = {"policy": level}
    return rules


def _operation(op: Op) -> JsonObject:
    """One operation as `PUT /v1/txn` takes it."""
    operation: JsonObject = {"Verb": op.verb, "Key": op.key}
    if op.verb in ("set", "cas", "lock"):
        value = base64.b64encode(op.value.encode())
        operation["Value"] = value.decode()
    if op.verb in ("cas", "check-index"):
        operation["Index"] = op.index
    if op.session:
        operation["Session"] = op.session
    return operation
