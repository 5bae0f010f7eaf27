"""The shell through which every command reaches a cluster's machines, and no other machines.

Before the first command on a connection, it asks the machine for its identity. A node must belong
to the directory's cluster, judged by the cluster's name and a fingerprint of its keys, and it must
be the machine that its line in machines.txt describes. Otherwise no command is sent.

This guards against accidents, such as swapped logins or a copied directory. The only protection
against a machine that lies is its SSH host key.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Iterator

from nodeagent.core.advice import Line, Say, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import (
    HostError,
    LoginError,
    RefusedError,
    WrongMachine,
)
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap.machine_facts import top_level_value
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.fingerprints import Fingerprints, has_key_fingerprint
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh import identity_on_node
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S, shared_property
from nodeagent.machine.model import short_hostname
from nodeagent.machine.protocols import RemotePipe, RemoteShell
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.client import HostKeyMismatch
from nodeagent.machine.ssh.login import Login, RemoteResult
from nodeagent.machine.ssh.remote_node import RemoteNode

TIMEOUT_S = 20.0  # ssh connects within 10 s


@frozen_dataclass
class MachineIdentity(identity_on_node.Identity):
    """A machine's report about itself, and what follows from it."""

    @property
    def is_node(self) -> bool:
        return bool(self.spec or self.identity_json)

    @property
    def name(self) -> str:
        """Its host name, in the form that names a node, and safe to print."""
        return short_hostname(one_line(self.hostname[:64]))

    @shared_property
    def names(self) -> set[str]:
        """Its name now, and the one that the agent has recorded, if it was renamed since."""
        return {self.name, top_level_value(self.identity_json, "hostname")} - {""}

    @shared_property
    def clusters(self) -> set[str]:
        """The cluster's name in its spec, and in the agent's record, as far as they can be read."""
        return self._values_of("cluster")

    @shared_property
    def has_security_off(self) -> bool:
        return bool(self._values_of("security") & {"off", "false"})

    def _values_of(self, key: str) -> set[str]:
        return {top_level_value(text, key) for text in (self.spec, self.identity_json)} - {""}


class CheckedShell:
    """A RemoteShell whose commands raise WrongMachine instead of running on another machine."""

    def __init__(
        self,
        client: RemoteShell,
        directory: ClusterDirectory,
        say: Say,
        *,
        accepts_new_machines: bool = False,
    ) -> None:
        """`say` reports new host keys.

        With `accepts_new_machines`, a machine that is not yet a node may have any name.
        """
        self._client = client
        self._directory = directory
        self._say = say
        self._accepts_new_machines = accepts_new_machines
        self._targets: dict[str, Target] = {}  # these four by the login
        self._identities: dict[str, MachineIdentity] = {}
        self._connect_errors: dict[str, HostError] = {}
        self._login_locks: dict[str, threading.Lock] = {}
        self._new_machines: set[str] = set()  # their logins; they may have become nodes since
        self._learned: Fingerprints = frozenset()  # from the servers
        self._learned_from = ""  # the first of them
        self._learning = threading.Lock()
        self._asking_servers = threading.Lock()
        self._has_asked_servers = False

    def node(
        self, machine: Target, *, timeout_s: float = COMMAND_TIMEOUT_S, operation: str = "inspect"
    ) -> RemoteNode:
        """Return a machine, to call functions there; `operation` follows "could not" in errors."""
        return RemoteNode(self, machine.ssh, machine.name, timeout_s, operation)

    def run_call(self, machine: str, call: Call, *, timeout_s: float) -> RemoteResult:
        with self._checked(machine):
            return self._client.run_call(machine, call, timeout_s=timeout_s)

    def open_pipe(self, machine: str, call: Call, *, timeout_s: float) -> RemotePipe:
        with self._checked(machine):
            return self._client.open_pipe(machine, call, timeout_s=timeout_s)

    def run_script(
        self, machine: str, script: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> RemoteResult:
        with self._checked(machine):
            return self._client.run_script(
                machine, script, *arguments, stdin=stdin, timeout_s=timeout_s
            )

    def interact(self, machine: str, *command: str, has_terminal: bool) -> int:
        with self._checked(machine):
            return self._client.interact(machine, *command, has_terminal=has_terminal)

    def known_host_key(self, machine: str) -> str:
        return self._client.known_host_key(machine)

    def replace_host_key(self, machine: str) -> list[str]:
        self._identities.pop(machine, None)
        return self._client.replace_host_key(machine)

    def forget_host_key(self, machine: str) -> None:
        self._client.forget_host_key(machine)

    def is_port_reachable(self, machine: str, port: int) -> bool:
        return self._client.is_port_reachable(machine, port)

    def connect(self, machine: str) -> None:
        """Log in early. Any error is raised by the first command, without a second wait."""
        try:
            self._identity(machine)
        except HostError as error:
            self._connect_errors[machine] = error

    def confirm(self, machine: str) -> None:
        """Raise HostError unless the right machine answers now. This takes one request."""
        self._identities.pop(machine, None)
        with self._checked(machine):
            pass

    def add_targets(self, targets: Iterable[Target]) -> None:
        """Register machines that may be unlisted, for messages and as sources of the CA."""
        self._targets = self._targets | {target.ssh: target for target in targets}

    def record_fingerprints(self) -> None:
        """Save the accepted servers' fingerprints, so that the directory accepts no others."""
        if self._learned:
            self._directory.record_fingerprints(self._learned)

    def refuse_unconfirmed_cluster(self) -> None:
        """Before a change, raise unless the directory or a second machine confirms the keys.

        Without any fingerprints, one wrong login would otherwise decide which cluster is changed.
        """
        if self._recorded or not self._expects_keys or len(self._listed) < 2:
            return
        witnesses = 0
        for line in sorted(self._listed, key=lambda each: each.role != "server"):
            with contextlib.suppress(LoginError, HostKeyMismatch), self._checked(line.ssh):
                witnesses += bool(self._identity(line.ssh).fingerprints)
            if witnesses == 2:
                return
        if self._learned:
            raise self._unconfirmed_error()

    @property
    def _known(self) -> Fingerprints:
        """The cluster's fingerprints, from the directory and from the servers asked so far."""
        return self._recorded | self._learned

    # -- Cached directory contents

    @shared_property
    def _listed(self) -> tuple[Target, ...]:
        return self._directory.machines()

    @shared_property
    def _listed_by_location(self) -> dict[tuple[str, int | None], list[Target]]:
        lines: dict[tuple[str, int | None], list[Target]] = {}
        for line in self._listed:
            lines.setdefault(line.login[1:], []).append(line)
        return lines

    @shared_property
    def _recorded(self) -> Fingerprints:
        return self._directory.fingerprints()

    @shared_property
    def _cluster_name(self) -> str:
        """The cluster's name; "" if cluster.yaml is unreadable, so only fingerprints count."""
        if self._recorded and self._directory.cluster_yaml().content is None:
            return ""
        return self._directory.cluster_name()

    @shared_property
    def _expects_keys(self) -> bool:
        is_described = bool(self._listed and self._directory.cluster_yaml().content)
        return bool(self._recorded) or (is_described and not self._directory.has_security_off())

    # -- Fetching identities

    @contextlib.contextmanager
    def _checked(self, login: str) -> Iterator[None]:
        try:
            self._check(login)
            yield
        except (LoginError, WrongMachine):  # the next connection may reach another machine
            self._identities.pop(login, None)
            raise

    def _identity(self, login: str) -> MachineIdentity:
        """Return the identity at this login, and report a new host key; raises HostError."""
        with self._login_locks.setdefault(login, threading.Lock()):
            identity = self._identities.get(login)
            if identity is not None:
                return identity
            if login in self._connect_errors:
                raise self._connect_errors.pop(login)
            was_known = self._client.known_host_key(login) != ""
            try:
                node = RemoteNode(self._client, login, self._name(login), TIMEOUT_S)
                identity = MachineIdentity(**vars(node.call(identity_on_node.identity)))
                self._identities[login] = identity
                return identity
            finally:
                key = "" if was_known else self._client.known_host_key(login)
                if key:
                    self._say(f"{self._name(login)}: first contact, trusted by its key {key}")

    def _lines(self, login: str) -> list[Target]:
        """Return the listed machines with this host and port, whatever the user's name."""
        return self._listed_by_location.get(Login.parse(login)[1:], [])

    def _name(self, login: str) -> str:
        if login in self._targets:
            return self._targets[login].name
        return next((line.name for line in self._lines(login)), login)

    # -- Identity checks

    def _check(self, login: str) -> None:
        identity = self._identity(login)
        if self._accepts_new_machines and not identity.is_node:
            self._new_machines.add(login)
        if login in self._new_machines:
            return
        self._check_names(login, identity)
        if identity.is_node:
            self._check_keys(login, identity)

    def _check_names(self, login: str, identity: MachineIdentity) -> None:
        if identity.is_node:
            self._check_cluster_name(login, identity)
        for line in self._lines(login):
            if not self._is_machine_of(line, identity):
                raise WrongMachine(
                    line.name,
                    f"has the login {line.ssh}, where {identity.name} answers",
                    f"correct its line in {self._directory.machines_file}",
                )

    def _check_cluster_name(self, login: str, identity: MachineIdentity) -> None:
        if not identity.clusters:
            raise self._wrong_cluster_error(
                login, "has a spec in which no cluster's name can be read"
            )
        others = identity.clusters - {self._cluster_name}
        if others and self._cluster_name:
            problem = f"is a node of cluster {min(others)}, not of {self._cluster_name}"
            if not self._lines(login):
                raise self._wrong_cluster_error(login, problem)
            places = f"{self._directory.machines_file}, or `cluster` in {self._cluster_yaml_path}"
            raise WrongMachine(self._name(login), problem, f"correct its line in {places}")

    def _is_machine_of(self, line: Target, identity: MachineIdentity) -> bool:
        """Whether a line describes this machine: by name, or by address if it was renamed."""
        if short_hostname(line.name) in identity.names:
            return True
        if any(short_hostname(other.name) == identity.name for other in self._listed):
            return False
        # A line without an ADDRESS of its own, as one for `bootstrap`, has nothing to compare.
        return not line.has_separate_address or line.address in identity.addresses

    def _check_keys(self, login: str, identity: MachineIdentity) -> None:
        if not identity.fingerprints:  # if its keys are damaged, `diagnose` has to reach it
            if identity.has_security_off and self._expects_keys:
                raise self._wrong_cluster_error(
                    login, "is a node of another cluster, which has no security"
                )
            return
        if not self._recorded and self._directory.has_security_off():
            problem = f"has keys, and {self._cluster_yaml_path} says `security: off`"
            raise self._wrong_cluster_error(login, problem)
        self._learn(login, identity)
        is_worker = not has_key_fingerprint(frozenset(identity.fingerprints))
        if is_worker and self._known.isdisjoint(identity.fingerprints):
            self._ask_servers()
        if self._known and self._known.isdisjoint(identity.fingerprints):
            raise self._other_keys_error(login, is_worker=is_worker)

    def _learn(self, login: str, identity: MachineIdentity) -> None:
        """Accept the CA that a server reports. Without any fingerprints, trust the first server."""
        offered = frozenset(identity.fingerprints)
        is_listed_worker = any(line.role == "worker" for line in self._lines(login))
        if is_listed_worker or not has_key_fingerprint(offered):
            return
        with self._learning:
            if not self._known or self._known & offered:
                self._learned |= offered
                self._learned_from = self._learned_from or self._name(login)

    def _ask_servers(self) -> None:
        """Learn the CA from the first server that answers: it may have been rotated."""
        with self._asking_servers:
            if self._has_asked_servers:
                return
            servers = [line for line in self._listed if line.role == "server"]
            # In a list of the owner's, a server need not be called one.
            servers += sorted(self._targets.values(), key=lambda target: target.role)
            for server in servers:
                if not self._learned:
                    with contextlib.suppress(HostError):
                        identity = self._identity(server.ssh)
                        self._check_names(server.ssh, identity)
                        self._learn(server.ssh, identity)
            self._has_asked_servers = True

    # -- Error messages

    @property
    def _cluster_yaml_path(self) -> str:
        return str(self._directory.cluster_yaml().path)

    def _other_keys_error(self, login: str, *, is_worker: bool) -> WrongMachine:
        source = self._directory.fingerprints_source() if self._recorded else self._learned_from
        problem = f"is a node of another cluster of this name: its keys are not those of {source}"
        other_fixes: list[Line] = []
        if is_worker:
            other_fixes.append("if it has missed `secrets rotate ca`, give it the new keys")
        if not self._learned:  # no server has the directory's key
            command = self._directory.command_to_forget_keys()
            other_fixes.append(advise("if the cluster was recreated:", command))
        return self._wrong_cluster_error(login, problem, *other_fixes)

    def _unconfirmed_error(self) -> RefusedError:
        directory = self._directory
        key = min(each for each in self._learned if has_key_fingerprint(frozenset({each})))
        file = shell_command(directory.fingerprints_file)
        return RefusedError(
            f"{directory.path} has neither keys nor fingerprints, and only {self._learned_from} "
            f"answers, which could be in another cluster of this name. Check its login in "
            f"{directory.machines_file}. If that is right, run:",
            f"{shell_command('echo', key)} >>{file}",
        )

    def _wrong_cluster_error(self, login: str, problem: str, *other_fixes: Line) -> WrongMachine:
        fix = f"correct its line in {self._directory.machines_file}"
        if not self._lines(login):
            fix = (
                "take it out of the list, or out of that cluster (nodeagent leave, then nodeagent "
                "reset there)"
            )
        advice = advise(fix)
        for other in other_fixes:
            advice = advice.then(advise(other).after("; or, "))
        return WrongMachine(self._name(login), problem, advice)
