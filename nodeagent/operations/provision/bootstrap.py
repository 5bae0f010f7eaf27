"""`nodeagent bootstrap`: machines that are there become a cluster, over SSH.

Each machine gets the files that it would have found in its user-data, and goes on by itself from
there. The program is sent to one server, from which the others fetch it. At the end the owner has
user-data for further machines.

Nothing is recorded here: what a machine is already is asked of the machine. So the same command
goes on after a break, and adds the new machines of a longer list to a running cluster.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import yaml

from nodeagent import paths
from nodeagent.errors import (
    AnotherKey,
    HostError,
    NotReached,
    RefusedError,
    Secret,
    UsageError,
)
from nodeagent.features.backups.restore_source import Source
from nodeagent.features.ports import step as ports
from nodeagent.machine.protocols import Clock, Files, Pki, Shell, Web
from nodeagent.operations.provision import (
    baked_settings,
    cloud_config,
    cluster_files,
    exposure,
    machine_addresses,
    machine_list,
    preflight,
)
from nodeagent.operations.provision.cloud_config import StagedFile
from nodeagent.operations.provision.cluster_yaml import OwnersFile
from nodeagent.operations.provision.machine_addresses import check_owners_address, with_own_address
from nodeagent.operations.provision.machine_list import FactsByName, MachineFacts, Target
from nodeagent.spec import spec
from nodeagent.spec.spec import NEW_IMAGE, Agent, Cluster, Consul, Restore, Role, Spec

PATIENCE_S = 600.0  # for a machine to boot, and for a node to be ready
LOGIN_S = 90.0  # for one that answers and refuses the login
PAUSE_S = 7.0  # between two attempts: `ufw limit ssh` refuses the sixth in 30 s, and all after it
COMMAND_S = 60.0  # for a command that only looks
INSTALL_S = 1500.0  # a plain image gets a Docker Engine first
MAX_AT_ONCE = 16  # machines
# cloud-init may still install packages, and would run the script beside this.
INSTALL = f"""
! command -v cloud-init >/dev/null || cloud-init status --wait >/dev/null || :
tar -x --no-same-owner -C / && exec sh {paths.CLOUD_INIT_SCRIPT}
"""
# Keeps a file as $1, whose sha256 is $2. One that did not arrive whole never gets that name, by
# which other machines ask for it.
KEEP = """
mkdir -p "${1%/*}" && cat >"$1.part" &&
echo "$2  $1.part" | sha256sum --check --quiet && mv "$1.part" "$1"
"""

T = TypeVar("T")
Sections = Mapping[str, Any]  # of a cluster file
FilesByRole = dict[Role, tuple[StagedFile, ...]]


@dataclass(frozen=True)
class Order:
    """What the owner asks for."""

    name: str  # the cluster's
    targets: tuple[Target, ...]
    program: Path  # the file of a release
    may_be_open: bool = False  # no firewall is before open ports, and that is meant
    source: Source | None = None  # the backup that the cluster is to begin with

    @property
    def directory(self) -> Path:
        """Where the cluster's file, its keys and its user-data are kept."""
        return Path(self.name)

    @property
    def servers(self) -> list[Target]:
        return [target for target in self.targets if target.role == "server"]


@dataclass(frozen=True)
class Bootstrap:
    """Makes nodes of machines; `say` gets a line for each thing that is done."""

    shell: Shell
    files: Files
    web: Web
    pki: Pki
    clock: Clock
    say: Callable[[str], None]

    def run(self, order: Order) -> list[Path]:
        """Return the files with user-data for further machines, once all nodes are ready.

        Raises UsageError and RefusedError with nothing changed on any machine, and HostError when
        one cannot be reached or does not become ready.
        """
        facts = self.look(order.targets)
        preflight.check_each(order.targets, facts, order.name)
        order = replace(order, targets=self._with_roles(order.targets, facts))
        nodes = [target for target in order.targets if facts[target.name].cluster]
        running_servers = [server for server in order.servers if server in nodes]
        if order.source is not None:
            _check_restoration(order.source, running_servers, facts)
        if running_servers:
            self._compare_owners_file(order, running_servers[0], nodes, facts)
        addresses = []
        if len(nodes) < len(order.targets):
            addresses = self._make_nodes(order, facts, running_servers)
        unfinished = [node for node in nodes if facts[node.name].lacks_packages]
        self.at_once(lambda target: self.install(target, ()), unfinished)
        self.at_once(self.wait_ready, order.targets)
        files = self.write_user_data(order)
        for line in exposure.report(self.shell, self._spec_in(files[0]), order.targets, addresses):
            self.say(line)
        return files

    def _make_nodes(
        self, order: Order, facts: FactsByName, running_servers: Sequence[Target]
    ) -> list[str]:
        """Check the machines that are no nodes yet, install them, and return their addresses."""
        targets = [target for target in order.targets if not facts[target.name].cluster]
        server = next(iter(running_servers), None)
        preflight.check_processors(targets, facts, server or order.program)
        preflight.check_host_names(targets, facts)
        images = _baked_sections(targets, facts)
        owners = self._owners_file(order)
        cluster: Cluster
        if server is not None:
            staged = self.files_from(server, targets)
            node_yaml = staged[targets[0].role][0].text
            cluster = spec.parse(node_yaml, f"the user-data of {server.name}", Spec)
            targets = _with_addresses(targets, facts, cluster.address, owners)
        else:
            targets = _with_addresses(targets, facts, owners.address, owners)
            cluster = self.cluster(order, _new_cluster(order.name, targets, facts), images)
            if order.source is None:  # else it stays as it was: surviving workers may not knock
                cluster = exposure.with_closed_ports(cluster, targets)
        place = f"{paths.SPEC} of each node" if server else str(owners.path)
        if cluster.ports.is_cluster_closed:
            preflight.check_nftables(targets, facts, place)
        elif not order.may_be_open:
            for line in exposure.check_firewall(self.shell, cluster, targets, facts, place):
                self.say(line)
        if server is None:
            staged = self.first_files(order, targets, cluster)
        self._install_all(targets, facts, staged, cluster)
        return [target.address for target in targets]

    def _install_all(
        self, targets: Sequence[Target], facts: FactsByName, staged: FilesByRole, cluster: Cluster
    ) -> None:
        images = _baked_sections(targets, facts)
        files: dict[str, Sequence[StagedFile]] = {}
        for target in targets:
            files[target.name] = staged[target.role]
            if machine_addresses.resolve(cluster.address, facts[target.name]) != target.address:
                files[target.name] = with_own_address(staged[target.role], target.address)
                self.say(
                    f"{target.name}: gets `address: {target.address}`, which the cluster's "
                    f"`address: {cluster.address}` does not single out there"
                )
            image = images.get(target.name, {})
            self._tell_of(target, facts[target.name], image, files[target.name])
        self.at_once(lambda target: self.install(target, files[target.name]), targets)

    def write_user_data(self, order: Order) -> list[Path]:
        """Write the user-data that the first server makes, and return its files."""
        user_data: dict[Path, str] = {}
        for role in ("server", "worker"):
            file = order.directory / f"{role}.yaml"
            user_data[file] = self._user_data(order.servers[0], role)
        cluster_files.write(user_data, self.files)
        self.say(f"ports: {ports.message(self._spec_in(file).ports)}")
        return list(user_data)

    def _spec_in(self, user_data: Path) -> Spec:
        node_yaml = cloud_config.files_of(self.files.read(user_data) or "")[0].text
        return spec.parse(node_yaml, str(user_data), Spec)

    def at_once(self, do: Callable[[Target], T], targets: Sequence[Target]) -> list[T]:
        """Do it with all machines at the same time; return the results in the targets' order."""
        with ThreadPoolExecutor(MAX_AT_ONCE) as pool:
            return list(pool.map(do, targets))

    # -- what the machines are

    def look(self, targets: Sequence[Target]) -> dict[str, MachineFacts]:
        """Return what each machine is, by its name, once it can be asked.

        Raises AnotherKey with all machines that may be strangers, and the commands for them.
        """
        facts: dict[str, MachineFacts] = {}
        strangers: list[AnotherKey] = []

        def look(target: Target) -> None:
            try:
                facts[target.name] = self._look(target)
            except AnotherKey as error:
                strangers.append(error)

        self.at_once(look, targets)
        if strangers:
            raise AnotherKey(
                ", ".join(stranger.target for stranger in strangers),
                ", ".join(stranger.keys for stranger in strangers),
                " && ".join(stranger.commands for stranger in strangers),
            )
        return facts

    def _look(self, target: Target) -> MachineFacts:
        """Ask one machine, however long it still boots; raises NotReached after PATIENCE_S."""
        began_s = self.clock.monotonic()
        is_first_attempt = True
        while True:
            try:
                output = self.ask(target, machine_list.LOOK)
                return machine_list.read_answer(target.name, output)
            except NotReached as error:
                patience_s = PATIENCE_S
                if "denied" in error.cause:  # it may answer before it has its owner's key
                    patience_s = LOGIN_S
                waited_s = self.clock.monotonic() - began_s
                if waited_s > patience_s:
                    raise
            if is_first_attempt:
                self.say(f"{target.name}: wait for it to accept our login")
            is_first_attempt = False
            self.clock.wait(PAUSE_S)

    def ask(self, target: Target, script: str, *arguments: str) -> str:
        """Return what a script in Python prints there; tell of a key that is new."""
        was_known = self.shell.known_key(target.ssh) != ""
        try:
            return self.shell.run(
                target.ssh, 'python3 - "$@"', *arguments, stdin=script.encode(), timeout_s=COMMAND_S
            )
        finally:
            key = "" if was_known else self.shell.known_key(target.ssh)
            if key:
                self.say(f"{target.name}: first contact, trusted by its key {key}")

    def _with_roles(self, targets: Sequence[Target], facts: FactsByName) -> tuple[Target, ...]:
        """Return the machines, nodes in the roles that they have; raises UsageError."""
        settled = []
        for target in targets:
            role = facts[target.name].role
            if role is None:
                settled.append(target)
                continue
            if role != target.role and not target.is_role_unclear:
                self.say(f"{target.name}: stays a {role}; `role` in its {paths.SPEC} changes that")
            settled.append(replace(target, role=role, is_role_unclear=False))
        machine_list.check_roles(settled)
        return tuple(settled)

    def _owners_file(self, order: Order) -> OwnersFile:
        file = order.directory / "cluster.yaml"
        return OwnersFile(file, self.files.read(file) or "")

    def _compare_owners_file(
        self, order: Order, server: Target, nodes: Sequence[Target], facts: FactsByName
    ) -> None:
        """Raise RefusedError where the file differs from the server that new machines go by.

        Other nodes may differ on purpose, and are only named. Raises SpecError for a wrong file.
        """
        owners = self._owners_file(order)
        if not owners.text.strip():
            return
        for target in dict.fromkeys((server, *nodes)):
            node = spec.parse(facts[target.name].spec, f"{target.name}:{paths.SPEC}", Spec)
            differing = ", ".join(owners.differing_keys(node))
            if differing and target == server:
                raise RefusedError(
                    f"{owners.path} differs from {server.name} in {differing}, and bootstrap does "
                    f"not change nodes that run: write the same into {paths.SPEC} of each node, or "
                    f"take it out of {owners.path}"
                )
            if differing:
                self.say(f"{target.name}: keeps its own {differing}, unlike {owners.path}")
            lacking = ", ".join(owners.lacking_keys(node))
            if lacking and target == server:
                self.say(f"{server.name}: keeps {lacking}, which {owners.path} does not have")

    # -- how they become nodes

    def files_from(self, server: Target, targets: Sequence[Target]) -> FilesByRole:
        """Return what adds machines to a running cluster: the user-data that a server makes."""
        staged: FilesByRole = {}
        roles = {target.role for target in targets}
        for role in sorted(roles):
            user_data = self._user_data(server, role)
            staged[role] = _files_of(user_data, server)
        return staged

    def first_files(self, order: Order, targets: Sequence[Target], cluster: Cluster) -> FilesByRole:
        """Return what makes a cluster's first nodes, and send its first server the program.

        Keys that an interrupted call has made are used again.
        """
        keys = None
        server = next(target for target in targets if target.role == "server")
        if order.source is not None:
            keys = order.source.keys
            sha256 = order.source.sha256
            cluster = replace(cluster, restore=Restore(sha256=sha256))
            self._send(server, order.source.path, paths.RESTORE_FILES / sha256, sha256)
        elif cluster.is_secured:
            file = order.directory / cluster_files.SECRETS
            keys = cluster_files.keys(file, self.files, self.pki, self.clock)
        # Where the owner names no source, new machines ask the cluster's servers for the program.
        if not cluster.agent.url and not cluster.agent.package:
            digest = self.web.digest(str(order.program))
            cluster = replace(cluster, agent=Agent(sha256=digest))
            self._send(server, order.program, paths.release(digest), digest)

        staged: FilesByRole = {}
        for role in {target.role for target in targets}:
            secrets_json = None
            if keys is not None:
                now = self.clock.now()
                secrets_json = cloud_config.secrets_text(cluster, role, keys, self.pki, now)
            staged[role] = cloud_config.staged_files(cluster, role, secrets_json)
        return staged

    def cluster(
        self, order: Order, found: Cluster, images: Mapping[str, Sections] | None = None
    ) -> Cluster:
        """Return the new cluster: as its owner's file says, and else as it was `found`.

        Between the two comes a backup, or else what the machines' images were baked with.
        """
        owners = self._owners_file(order)
        defaults = spec.dump(found)
        if order.source is not None:
            defaults = _as_it_was(order.source, defaults)
        elif images:
            defaults |= self._from_image(order, images, owners)
        cluster = owners.parse(defaults)
        servers = len(order.servers)
        if cluster.cluster != order.name or cluster.servers != servers:
            raise UsageError(
                f"{owners.path} is about cluster {cluster.cluster} with {cluster.servers} servers, "
                f"and the list has {servers} for {order.name}: correct one of them"
            )
        return cluster

    def _from_image(
        self, order: Order, images: Mapping[str, Sections], owners: OwnersFile
    ) -> Sections:
        """Return what a server's image was baked with, and the owner's file has no word on.

        No worker's image counts: its root would choose what the servers run.
        """
        server = next((server.name for server in order.servers if server.name in images), None)
        if server is None:
            return {}
        owners_keys = owners.content or {}
        taken = {key: value for key, value in images[server].items() if key not in owners_keys}
        if taken:
            self.say(f"{server}: the cluster takes from its baked image: {', '.join(taken)}")
        return taken

    def _tell_of(
        self, target: Target, facts: MachineFacts, image: Sections, files: Sequence[StagedFile]
    ) -> None:
        """Say where a node of these files will not be what the list or its image promises."""
        if facts.hostname != target.name.lower():
            self.say(
                f"{target.name}: the cluster will call it {facts.hostname}, which is its host name"
            )
        if "engine" not in image:
            return
        node = spec.parse(files[0].text, f"node.yaml of {target.name}", Spec)
        if spec.dump(node.engine) != image["engine"]:
            self.say(
                f"{target.name}: its image was baked with another `engine` than the cluster has, "
                f"and it gets the cluster's; to keep the image's, put that into {paths.SPEC} there"
            )

    def _send(self, server: Target, file: Path, place: Path, digest: str) -> None:
        """Have the other machines find a file at this server."""
        present = self.shell.run(
            server.ssh, 'sha256sum <"$1" || :', str(place), timeout_s=COMMAND_S
        )
        if digest in present:
            return
        self.say(f"{server.name}: send {file.name}")
        content = file.read_bytes()
        self.shell.run(server.ssh, KEEP, str(place), digest, stdin=content, timeout_s=PATIENCE_S)

    def install(self, target: Target, files: Iterable[StagedFile]) -> None:
        """Make a node of a machine, by these files and those that an earlier call has left."""
        self.say(f"{target.name}: install nodeagent as a {target.role}")
        content = bundle(files).reveal().encode("latin-1")
        self.shell.run(target.ssh, INSTALL, stdin=content, timeout_s=INSTALL_S)

    def wait_ready(self, target: Target) -> None:
        """Return when the node is ready; raises HostError after PATIENCE_S."""
        clock = self.clock
        end_s = clock.monotonic() + PATIENCE_S
        while True:
            left_s = end_s - clock.monotonic()
            wait_s = max(left_s, 1.0)
            try:
                self.shell.run(
                    target.ssh,
                    'nodeagent status --wait --timeout "$1" >/dev/null',
                    f"{wait_s:.0f}",
                    timeout_s=wait_s + COMMAND_S,
                )
            except HostError as error:
                # It may be rebooting for the kernel's options.
                if isinstance(error, NotReached) and clock.monotonic() < end_s:
                    clock.wait(PAUSE_S)
                    continue
                hint = f"ssh {target.ssh} nodeagent diagnose"
                raise HostError("wait for", target.name, error.cause, hint) from error
            self.say(f"{target.name}: ready")
            return

    def _user_data(self, server: Target, role: Role) -> str:
        """Return the user-data that a running server makes for further machines of this role.

        It knows what has changed since the cluster began: servers, keys, versions. Raises HostError
        when it answers with anything else.
        """
        script = 'nodeagent user-data --role "$1"'
        end_s = self.clock.monotonic() + LOGIN_S
        while True:
            try:
                user_data = self.shell.run(server.ssh, script, role, timeout_s=PATIENCE_S)
                _files_of(user_data, server)
                return user_data
            except HostError:  # it may be starting
                if self.clock.monotonic() > end_s:
                    raise
                self.clock.wait(PAUSE_S)


def _files_of(user_data: str, server: Target) -> tuple[StagedFile, ...]:
    """Return the files in a server's user-data; raises HostError where it sent something else."""
    try:
        return cloud_config.files_of(user_data)
    except (yaml.YAMLError, LookupError, TypeError, ValueError, RecursionError) as error:
        raise HostError("read the user-data of", server.name, "it has sent none") from error


def _check_restoration(source: Source, servers: Sequence[Target], facts: FactsByName) -> None:
    """Refuse servers that are nodes, unless an earlier call with this backup made them."""
    for server in servers:
        if source.sha256 not in facts[server.name].spec:
            raise RefusedError(
                f"{server.name} is a server of a cluster already, and a backup is restored "
                "onto new ones: go on from it with `nodeagent recover`, or `nodeagent reset` it"
            )


def _with_addresses(
    targets: Sequence[Target], facts: FactsByName, spec_address: str, owners: OwnersFile
) -> list[Target]:
    """Return new machines with their cluster addresses; raises RefusedError."""
    located = [machine_addresses.with_address(t, facts[t.name], spec_address) for t in targets]
    if spec_address and spec_address == owners.address:
        for target in located:
            check_owners_address(target, facts[target.name], spec_address, owners.path)
    preflight.check_addresses_differ(located)
    return located


def _new_cluster(name: str, targets: Sequence[Target], facts: FactsByName) -> Cluster:
    servers = tuple(target.address for target in targets if target.role == "server")
    return Cluster(
        cluster=name,
        servers=len(servers),
        address=machine_addresses.common_address(targets, facts),
        join=servers,
        consul=Consul(image=NEW_IMAGE),
    )


def _baked_sections(targets: Iterable[Target], facts: FactsByName) -> dict[str, Sections]:
    """Return what the images of these machines were baked with, by name; raises SpecError."""
    images: dict[str, Sections] = {}
    for target in targets:
        text = facts[target.name].baked
        if text:
            images[target.name] = baked_settings.parse(text, target.name)
    return images


def _as_it_was(source: Source, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cluster's file in a backup, with where the new machines are from the defaults."""
    saved = spec.dump(spec.parse(source.backup.spec, "the backup's node.yaml", Spec))
    for key in ("role", "restore"):
        saved.pop(key, None)
    # A node's spec that names no image means another one than a cluster file does.
    saved["consul"] = {"image": spec.FIRST_IMAGE, **saved.get("consul", {})}
    return saved | {key: defaults[key] for key in ("servers", "address", "join")}


def bundle(files: Iterable[StagedFile]) -> Secret:
    """Return a tar archive of these files, a character for each byte."""
    with io.BytesIO() as buffer:
        with tarfile.TarFile(fileobj=buffer, mode="w") as archive:
            for file in files:
                content = file.text.encode()
                entry = tarfile.TarInfo(file.path.lstrip("/"))
                entry.size = len(content)
                entry.mode = file.mode
                archive.addfile(entry, io.BytesIO(content))
        return Secret(buffer.getvalue().decode("latin-1"))
