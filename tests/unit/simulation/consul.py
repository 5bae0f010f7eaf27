"""Consul's agent on one machine. What all agents share, such as the store, is in `World`."""
# ruff: noqa: ARG002 - protocols have parameters that a simulation does not need

from __future__ import annotations

import functools
import json
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.operations.recover.recovery_changes import PEERS_JSON
from nodeagent.agent.steps.acls import MANAGEMENT_POLICY
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import AccessDenied, HostError, Secret
from nodeagent.machine.model import (
    DEFINITION_DIGEST_KEY,
    SERVICE_ID_PREFIX,
    ConsulSelf,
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
)
from tests.unit.simulation.certificates import PKI, is_trusted
from tests.unit.simulation.consul_access import Rules, is_allowed

#: The file with the id under which Consul knows this machine.
NODE_ID = paths.CONSUL_DATA / "node-id"

#: In a transaction. A key that is set by itself may be so long, too.
_MAX_BYTES = 512 * 1024

_SERVICES = paths.CONSUL_DATA / "services"

#: How long a worker's agent answers from its cache that a token is unknown.
_UNKNOWN_TOKEN_CACHE_S = 30


def _is_uuid(value: str | Secret) -> bool:
    text = value.reveal() if isinstance(value, Secret) else value
    return bool(re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text))


_parse_once = functools.cache(json.loads)  # for files that are read at every request


class FakeConsul:
    """Fulfils `ConsulAgent`: answers as the agent of one machine does, with that machine's tokens.

    Whether it runs at all is a matter of its unit or container: see `Machine.consul_is_up`.
    """

    def __init__(self, machine) -> None:
        self.machine = machine
        self.world = machine.world
        self.registered: dict[str, Service] = {}  # by the service's id
        self.containers: dict[str, JsonObject] = {}  # their services, by their ids
        self.ttl_checks: dict[str, Health] = {}  # the status of each TTL check, by the service's id
        self.loaded_files: dict[Path, str] = {}  # as they were at the last start or reload
        self.reloads = 0
        self.binary_version = "1.21.0"  # as `consul version` prints it
        self.is_server = machine.given_spec.is_server  # as of its last start
        self.unmet: set[str] = set()  # who was off when it started, and is not in its gossip
        self.unknown_since: dict[str, float] = {}  # when a worker's agent cached "ACL not found"
        self.has_lost_policies = False  # it has cached that its token's policies do not exist

    # The process: its start, and the files that it reads.

    def start(self) -> None:
        """Start as its configuration says, with the services and the node id on its disk."""
        config = json.loads(self.machine.files.texts.get(paths.CONSUL_CONFIG, "{}"))
        self.is_server = config.get("server", self.machine.given_spec.is_server)
        self.has_lost_policies = False
        machines = self.world.machines.values()
        self.unmet = {machine.name for machine in machines if not machine.consul_is_up}
        ids_on_disk = self.machine.files.names(_SERVICES)
        self.registered = {
            service_id: service
            for service_id, service in self.registered.items()
            if service_id in ids_on_disk
        }
        for path in (NODE_ID, paths.CONSUL_DATA / "raft" / "raft.db"):
            if not self.machine.files.exists(path):
                self.machine.files.write(path, self.machine.name, 0o600)
        self.load()

    def load(self) -> None:
        """Read keys, tokens and certificates, as a start or a reload does."""
        if not self.machine.given_spec.is_secured:
            return
        names = (paths.CONSUL_KEYS, paths.CONSUL_AUTHORITIES, paths.CONSUL_CERTIFICATE)
        self.loaded_files = {path: self.machine.files.texts[path] for path in names}
        if not self.world.gossip_keys:
            keys = json.loads(self.loaded_files[paths.CONSUL_KEYS])
            self.world.gossip_keys.append(keys["encrypt"])

    def recover_from_peers_file(self) -> None:
        """Become the only voter if `peers.json` says so, as a server does when it starts."""
        peers = self.machine.files.read(PEERS_JSON)
        if peers is None or not self.is_server:
            return
        [only_peer] = json.loads(peers)
        assert only_peer == {
            "id": self.node_id,
            "address": f"{self.machine.address}:8300",
            "non_voter": False,
        }
        self.machine.files.remove(PEERS_JSON)
        self.world.voters = {self.machine.name}

    def reload(self) -> None:
        self._require_recovery_token()
        try:
            PKI.certificates(self.machine.files.texts.get(paths.CONSUL_CERTIFICATE, ""))
        except HostError as error:
            if self.machine.given_spec.is_secured:
                raise HostError("reload", "Consul", "500 Failed reloading tls") from error
        self.load()
        self.reloads += 1

    @property
    def node_id(self) -> str:
        return self.machine.files.read(NODE_ID) or ""

    @property
    def loaded_tokens(self) -> Mapping[str, str]:
        """The tokens in the agent's own configuration, by the names of Consul 1.8."""
        keys = _parse_once(self.loaded_files.get(paths.CONSUL_KEYS, '{"acl": {"tokens": {}}}'))
        tokens: Mapping[str, str] = keys["acl"]["tokens"]
        old_names = {"agent_recovery": "agent_master", "initial_management": "master"}
        return {old_names.get(name, name): token for name, token in tokens.items()}

    # Who may ask what. Each `_require` method raises HostError unless its condition is met.

    def token_in_file(self, name: str) -> str:
        """Return one of the tokens that the program has on this machine, and sends to Consul."""
        return str(_parse_once(self.machine.files.texts[paths.CONSUL_TOKENS])[name])

    def rules_of(self, token: str) -> Rules | None:
        """Return what a token allows: None for everything. Raise HostError if it is unknown.

        A worker's agent that has once found a token unknown repeats that from its cache.
        """
        secret = Secret(token)
        known = [entry for entry in self.world.tokens.values() if entry.secret == secret]
        now = self.machine.clock.now()
        is_cached = now - self.unknown_since.get(token, float("-inf")) < _UNKNOWN_TOKEN_CACHE_S
        if not known or is_cached:
            if not self.machine.given_spec.is_server and not is_cached:
                self.unknown_since[token] = now
            raise HostError("ask", "Consul", "403 ACL not found")
        if MANAGEMENT_POLICY in known[0].policies:
            return None
        policies = [self.world.policies[name] for name in known[0].policies]
        return tuple(rule for policy in policies for rule in policy.rules)

    def may_write(self, token: Secret, resource: str) -> bool:
        """Whether somebody else with this token, such as an Engine, may write a resource."""
        try:
            return is_allowed(self.rules_of(token.reveal()), resource, "write")
        except HostError:
            return False

    def _own_rules(self) -> Rules | None:
        """Return what the program's own token allows: None for everything."""
        self._require_leader()
        if not self.machine.given_spec.is_secured:
            return None
        return self.rules_of(self.token_in_file("token"))

    def _cached_rules(self) -> Rules | None:
        """Return what the program's own token allows in requests that the agent itself decides."""
        return () if self.has_lost_policies else self._own_rules()

    def _require_running(self) -> None:
        if not self.machine.consul_is_up:
            raise HostError("ask", "Consul", "connection refused")

    def _require_leader(self) -> None:
        self._require_running()
        if not self.world.leader():
            raise HostError("ask", "Consul", "500 No cluster leader")

    def _require_recovery_token(self) -> None:
        """The agent knows this token by itself, so that it works without a leader."""
        self._require_running()
        if not self.machine.given_spec.is_secured:
            return
        if self.token_in_file("recovery") != self.loaded_tokens.get("agent_master"):
            raise AccessDenied("ask", "Consul", "403 Permission denied")

    def _require(self, resource: str, level: str) -> None:
        if not is_allowed(self._own_rules(), resource, level):
            raise HostError("ask", "Consul", "403 Permission denied")

    def _require_management(self) -> None:
        if self._own_rules() is not None:
            raise HostError("ask", "Consul", "403 Permission denied")

    # Access control and gossip keys.

    def knows_token(self) -> bool:
        try:
            self._own_rules()
        except HostError as error:
            if "ACL not found" not in str(error):
                raise
            return False
        return True

    def denies_token(self) -> bool:
        if not self.knows_token():
            return True
        return not is_allowed(self._cached_rules(), f"agent:{self.machine.name}", "read")

    def policies(self) -> Mapping[str, str]:
        self._require_management()
        return {name: policy.digest for name, policy in self.world.policies.items()}

    def put_policy(self, policy: Policy) -> None:
        self._require_management()
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,128}", policy.name):
            raise HostError("set", "an access policy", "500 Invalid Policy: invalid Name")
        self.world.policies[policy.name] = policy

    def delete_policy(self, name: str) -> None:
        self._require_management()
        self.world.policies.pop(name, None)

    def tokens(self) -> Mapping[str, Token]:
        self._require_management()
        return {
            accessor: replace(token, secret=None) for accessor, token in self.world.tokens.items()
        }

    def put_token(self, token: Token) -> None:
        self._require_management()
        operation = f"set the token for {token.description} of"
        if set(token.policies) - {*self.world.policies, MANAGEMENT_POLICY}:
            raise HostError(operation, "Consul", "500 No such ACL policy")
        for other in self.world.tokens.values():
            if token.secret and other.accessor != token.accessor and other.secret == token.secret:
                cause = "500 Invalid Token: SecretID is already in use"
                raise HostError(operation, "Consul", cause)
        ids = [value for value in (token.accessor, token.secret) if value]
        if not all(_is_uuid(value) for value in ids):
            raise HostError(operation, "Consul", "500 Invalid Token: not a valid UUID")
        old = self.world.tokens.get(token.accessor)
        if old is not None:  # a token keeps its first secret
            token = replace(token, secret=old.secret)
        self.world.tokens[token.accessor] = token

    def delete_token(self, accessor: str) -> None:
        self._require_management()
        self.world.tokens.pop(accessor, None)

    def change_keyring(self, action: KeyringAction, key: Secret) -> None:
        self._require_management()
        if not self.machine.given_spec.is_server:
            raise HostError(action, "a gossip key", "500 must run against a server node")
        keys = self.world.gossip_keys
        value = key.reveal()
        if action == "install":
            if value not in keys:
                keys.append(value)
        elif action == "use":
            if value not in keys:
                raise HostError(action, "a gossip key", "500 Requested key is not in the keyring")
            keys.remove(value)
            keys.insert(0, value)
        elif keys[:1] == [value]:
            raise HostError(action, "a gossip key", "500 Removing the primary key is not allowed")
        elif value in keys:  # removing a key that is gone is no error
            keys.remove(value)

    # Members, servers and nodes.

    def self(self) -> ConsulSelf | None:
        self.machine.require_answer("Consul")
        if not self.machine.consul_is_up:
            return None
        self._require_recovery_token()
        return ConsulSelf(
            self.machine.name,
            self.machine.given_spec.datacenter,
            self.is_server,
            self.machine.address,
            "1.21.0",
        )

    def leader(self) -> str:
        self.machine.require_answer("Consul")
        self._require_running()
        return self.world.leader()

    def members(self) -> tuple[Member, ...]:
        self._require_recovery_token()
        forgotten = self.world.left_consul | self.unmet
        return tuple(
            Member(
                machine.name,
                machine.address,
                machine.consul_is_up,
                machine.consul.is_server,
                machine.consul.node_id,
            )
            for machine in self.world.machines.values()
            if machine.consul_is_up or machine.name not in forgotten
        )

    def join(self, address: str) -> None:
        self._require_recovery_token()
        running = [machine for machine in self.world.machines.values() if machine.consul_is_up]
        if not any(machine.address == address for machine in running):
            raise HostError(f"join {address} to", "Consul", "500 connection refused")

    def leave(self) -> None:
        self._require_recovery_token()
        self.world.end_sessions_of(self.machine.name)
        self.world.left_consul.add(self.machine.name)
        self.world.voters.discard(self.machine.name)
        self.machine.end_consul()

    def force_leave(self, name: str) -> None:
        self._require("operator", "write")
        machine = self.world.machines.get(name)
        if machine is None or not machine.consul_is_up:
            self.world.left_consul.add(name)
            self.world.voters.discard(name)

    def min_quorum(self) -> int:
        self._require("operator:", "read")
        if not self.world.min_quorum:  # until it is set, the first leader's configuration counts
            self.world.min_quorum = self.machine.given_spec.servers
        return self.world.min_quorum

    def set_min_quorum(self, servers: int) -> None:
        self._require("operator:", "write")
        self.world.min_quorum = servers

    def voters(self) -> Mapping[str, str]:
        self._require_management()
        self.world.leader()
        names = [name for name in self.world.machines if name in self.world.voters]
        return {self.world.raft_ids[name]: name for name in names}

    def raft(self) -> Raft:
        self._require_recovery_token()
        peers = [
            RaftPeer(self.world.raft_ids[machine.name], machine.address, machine.address)
            for machine in self.world.machines.values()
            if machine.name in self.world.voters
        ]
        return Raft(2, len(self.world.kv), tuple(peers))

    def is_rpc_port_open(self, address: str) -> bool:
        return any(
            machine.consul_is_up and machine.given_spec.is_server
            for machine in self.world.machines.values()
            if machine.address == address
        )

    def probe_gossip(self, address: str) -> str:
        return ""

    def probe_tls(self, address: str, name: str) -> str:
        servers = {
            machine.address: machine
            for machine in self.world.machines.values()
            if machine.given_spec.is_server
        }
        server = servers.get(address)
        if server is None or not server.consul_is_up:
            return ""
        own_files = self.machine.files.texts
        server_files = server.consul.loaded_files
        server_certificate = server_files[paths.CONSUL_CERTIFICATE]
        if not is_trusted(server_certificate, own_files[paths.CONSUL_AUTHORITIES]):
            return "its certificate is refused here: unable to get local issuer certificate"
        if name not in PKI.certificates(server_certificate)[0].names:
            return f"its certificate is refused here: Hostname mismatch, it is not valid for {name}"
        own_certificate = own_files[paths.CONSUL_CERTIFICATE]
        if not is_trusted(own_certificate, server_files[paths.CONSUL_AUTHORITIES]):
            return "it refuses this node's certificate: TLSV1_ALERT_UNKNOWN_CA"
        return ""

    def probe_leader(self, address: str, name: str) -> str:
        if not self.is_rpc_port_open(address) or (name and self.probe_tls(address, name)):
            return ""
        return self.world.leader() if bool(name) == self.machine.given_spec.is_secured else ""

    # The catalogue: nodes, their services and health checks.

    def nodes(self) -> Mapping[str, str]:
        rules = self._own_rules()
        return {
            machine.name: machine.address
            for machine in self.world.machines.values()
            if machine.name not in self.world.left_consul
            and is_allowed(rules, f"node:{machine.name}", "read")
        }

    def node_ids(self) -> Mapping[str, str]:
        return {name: self._catalogued(name).node_id for name in self.nodes()}

    def _catalogued(self, name: str) -> FakeConsul:
        """Return the agent whose registrations the catalogue has under a node's name."""
        return self.world.former_owners.get(name, self.world.machines[name]).consul

    def has_services(self, name: str) -> bool:
        return name in self.nodes() and bool(self._catalogued(name).registered)

    def deregister_node(self, name: str) -> None:
        self._require(f"node:{name}", "write")
        if self.world.former_owners.pop(name, None):
            return  # the machine that has the name now is free to register
        if name in self.world.machines:  # it is not if the machine was renamed
            self.world.machines[name].consul.registered.clear()
        self.world.left_consul.add(name)

    def registrations(self, service: str) -> Mapping[str, Service]:
        rules = self._own_rules()
        by_node = {}
        for machine in self.world.machines.values():
            if not is_allowed(rules, f"node:{machine.name}", "read"):
                continue
            for registered in self._catalogued(machine.name).registered.values():
                if registered.name == service:
                    by_node[machine.name] = registered
        return by_node

    def passing_nodes(self, service: str) -> frozenset[str]:
        registered_on = self.registrations(service)
        names = set()
        for machine in self.world.machines.values():
            if machine.name not in registered_on or not machine.consul_is_up:
                continue
            agent = self._catalogued(machine.name)
            services = [entry for entry in agent.registered.values() if entry.name == service]
            if any(agent._passes(entry) for entry in services):
                names.add(machine.name)
        return frozenset(names)

    def instances(self, service: str) -> Mapping[str, bool]:
        rules = self._own_rules()
        if not is_allowed(rules, f"service:{service}", "read"):
            return {}
        health = {}
        for machine in self.world.machines.values():
            if not is_allowed(rules, f"node:{machine.name}", "read"):
                continue
            for registered in machine.consul.registered.values():
                if registered.name == service:
                    passes = machine.consul_is_up and machine.consul._passes(registered)
                    health[f"{machine.address}:{registered.port}"] = passes
        return health

    def _passes(self, service: Service) -> bool:
        """Whether the service's health check passes: a connection, or its TTL check's status."""
        if not service.tcp:
            return self.ttl_checks.get(service.id, "passing") == "passing"
        if service.port == port_numbers.CLASSIC_MANAGER_PORT:
            return self.machine.system_engine.has_running(classic_swarm.MANAGER_CONTAINER)
        return self.machine.engine_is_up

    def services(self) -> Mapping[str, Service]:
        rules = self._cached_rules()
        return {
            service_id: service
            for service_id, service in self.registered.items()
            if is_allowed(rules, f"service:{service.name}", "read")
        }

    def register(self, service: Service) -> None:
        if not is_allowed(self._cached_rules(), f"service:{service.name}", "write"):
            raise HostError("ask", "Consul", "403 Permission denied")
        self.registered[service.id] = service  # the state of its check stays as it was
        text = json.dumps({"Service": {"Meta": dict(service.meta)}})
        self.machine.files.write(_SERVICES / service.id, text, 0o600)

    def deregister(self, service_id: str) -> None:
        if service_id in self.containers:
            self._require(f"service:{self.containers[service_id]['Name']}", "write")
            del self.containers[service_id]
            return
        self._require(f"service:{service_id.removeprefix(SERVICE_ID_PREFIX)}", "write")
        self.registered.pop(service_id, None)
        self.machine.files.remove(_SERVICES / service_id)
        self.ttl_checks.pop(service_id, None)

    def container_services(self) -> Mapping[str, RegisteredContainer]:
        rules = self._own_rules()
        services = {}
        for service_id, definition in self.containers.items():
            if is_allowed(rules, f"service:{definition['Name']}", "read"):
                statuses = [check.get("Status", "critical") for check in definition["Checks"]]
                digest = definition["Meta"][DEFINITION_DIGEST_KEY]
                services[service_id] = RegisteredContainer(digest, "critical" in statuses)
        return services

    def register_container(self, definition: JsonObject) -> None:
        self._require(f"service:{definition['Name']}", "write")
        self.containers[definition["ID"]] = definition

    def update_ttl_check(self, service_id: str, health: Health, note: str) -> None:
        self._require(f"service:{service_id.removeprefix(SERVICE_ID_PREFIX)}", "write")
        service = self.registered.get(service_id)
        if service is None or not service.ttl_s:
            raise HostError(f"renew the check of {service_id} in", "Consul", "500 has no TTL check")
        self.ttl_checks[service_id] = health

    # The key-value store, and the sessions that hold locks in it.

    def get(self, *prefixes: str) -> Mapping[str, Entry]:
        rules = self._own_rules()
        self.world.run_classic_swarm()
        return {
            key: entry
            for key, entry in self.world.kv.items()
            if key.startswith(prefixes) and is_allowed(rules, f"key:{key}", "read")
        }

    def transact(self, *ops: Op) -> bool:
        values = sum(len(op.value.encode()) for op in ops) * 4 // 3  # in base64
        if values + sum(len(json.dumps(op.key)) for op in ops) > _MAX_BYTES or len(ops) > 64:
            raise HostError("write to", "Consul", "413 Request body too large")
        for op in ops:
            level = "read" if op.verb == "check-index" else "write"
            self._require(f"key:{op.key}", level)
        if not all(self._can_do(op) for op in ops):
            return False
        for op in ops:
            self._do(op)
        return True

    def _can_do(self, op: Op) -> bool:
        """Whether the store is as this operation of a transaction demands it."""
        entry = self.world.kv.get(op.key)
        if op.verb == "check-not-exists":
            return entry is None
        if op.verb in ("cas", "check-index"):
            index = 0 if entry is None else entry.index
            return op.index == index
        if op.verb == "lock":
            is_free = entry is None or entry.session in ("", op.session)
            return op.session in self.world.sessions and is_free
        return True

    def _do(self, op: Op) -> None:
        """Carry out an operation. An entry that stays as it is keeps its index, too."""
        kv = self.world.kv
        if op.verb == "delete":
            kv.pop(op.key, None)
        if op.verb not in ("set", "cas", "lock"):
            return
        old = kv.get(op.key)
        session = op.session
        if not session and old is not None:
            session = old.session
        new = Entry(op.value, 0, session)
        if old is None or replace(old, index=0) != new:
            kv[op.key] = replace(new, index=next(self.world.index))

    def create_session(self, name: str, ttl_s: int) -> str:
        self._require(f"session:{self.machine.name}", "write")
        assert ttl_s >= 10, "Consul's minimum"
        return self.world.open_session(self.machine.name)

    def renew_session(self, session: str) -> bool:
        self._require_leader()
        if session not in self.world.sessions:
            return False
        self._require(f"session:{self.world.sessions[session]}", "write")
        return True

    def destroy_session(self, session: str) -> None:
        self._require_leader()
        if session in self.world.sessions:
            self._require(f"session:{self.world.sessions[session]}", "write")
        self.world.end_session(session)
