"""`nodeagent bootstrap`: machines that are there become a cluster, over SSH.

Each machine gets the files that it would have found in its user-data, and goes on by itself from
there. The program is sent to one server, from which the others fetch it. At the end the owner has
user-data for further machines.

Nothing is recorded here: what a machine is already is asked of the machine. So the same command
goes on after a break, and adds the new machines of a longer list to a running cluster.
"""

from __future__ import annotations

import io
import re
import tarfile
import zipfile
from collections import Counter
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
from nodeagent.machine.protocols import Clock, Files, Pki, Shell, Web
from nodeagent.operations import baked, cluster_files, machines, userdata
from nodeagent.operations.backups.source import Source
from nodeagent.operations.machines import MachineFacts, Target
from nodeagent.operations.userdata import StagedFile
from nodeagent.spec import spec
from nodeagent.spec.kinds import PRIVATE
from nodeagent.spec.spec import NEW_IMAGE, Agent, Cluster, Consul, Restore, Role, Spec
from nodeagent.steps import ports
from nodeagent.steps.identity import NODE_NAME

PATIENCE_S = 600.0  # for a machine to boot, and for a node to be ready
LOGIN_S = 90.0  # for one that answers and refuses the login
PAUSE_S = 7.0  # between two attempts: `ufw limit ssh` refuses the sixth in 30 s, and all after it
COMMAND_S = 60.0  # for a command that only looks
INSTALL_S = 1500.0  # a plain image gets a Docker Engine first
MOST_AT_ONCE = 16  # machines
PROBED_PORT = paths.SWARM_MANAGER_PORT  # nobody listens there before there is a Swarm
OLDEST_PYTHON = (3, 10)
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
FactsByName = Mapping[str, MachineFacts]  # by the names of the targets
Sections = Mapping[str, Any]  # of a cluster file
FilesByRole = dict[Role, tuple[StagedFile, ...]]


@dataclass(frozen=True)
class Order:
    """What the owner asks for."""

    name: str  # the cluster's
    targets: tuple[Target, ...]
    program: Path  # the file of a release
    may_be_open: bool = False  # no firewall is before the machines, and that is meant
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
        self.check(order, facts)
        new_targets = _without_cluster(order.targets, facts)
        running_servers = [server for server in order.servers if server not in new_targets]
        if order.source is not None:
            self._check_restoration(order.source, running_servers)
        images = _baked_sections(new_targets, facts)
        if new_targets and running_servers:
            staged = self.files_from(running_servers[0], new_targets)
        elif new_targets:
            cluster = self.cluster(order, new_cluster(order, facts), images)
            staged = self.first_files(order, new_targets, cluster)
        for target in new_targets:
            image = images.get(target.name, {})
            self._tell_of(target, facts[target.name], image, staged[target.role])
        self.at_once(lambda target: self.install(target, staged[target.role]), new_targets)
        nodes = [target for target in order.targets if target not in new_targets]
        unfinished = [node for node in nodes if facts[node.name].lacks_packages]
        self.at_once(lambda target: self.install(target, ()), unfinished)
        self.at_once(self.wait_ready, order.targets)
        return self.write_user_data(order)

    def write_user_data(self, order: Order) -> list[Path]:
        """Write the user-data that the first server makes, and return its files."""
        user_data: dict[Path, str] = {}
        for role in ("server", "worker"):
            file = order.directory / f"{role}.yaml"
            user_data[file] = self._user_data(order.servers[0], role)
        cluster_files.write(user_data, self.files)
        node_yaml = userdata.files_of(user_data[file])[0].text
        self.say(f"ports: {ports.sentence(spec.parse(node_yaml, str(file), Spec).ports)}")
        return list(user_data)

    def at_once(self, do: Callable[[Target], T], targets: Sequence[Target]) -> list[T]:
        """Do it with all machines at the same time; return the results in the targets' order."""
        with ThreadPoolExecutor(MOST_AT_ONCE) as pool:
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
                output = self.ask(target, machines.LOOK, target.address)
                return machines.read_answer(target.name, output)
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

    def check(self, order: Order, facts: FactsByName) -> None:
        """Raise RefusedError where a machine must not become a node of this cluster, or cannot."""
        for target in order.targets:
            _check_machine(target, facts[target.name], order.name)
        for target in order.targets:
            check_processor(target.name, facts[target.name].processor, order.program)
        new_targets = _without_cluster(order.targets, facts)
        _check_host_names(new_targets, facts)
        if order.may_be_open:
            return
        are_open = self.at_once(self._is_open, new_targets)
        open_names = []
        for target, is_open in zip(new_targets, are_open, strict=True):
            if is_open:
                open_names.append(target.name)
        if open_names:
            raise RefusedError(
                f"{', '.join(open_names)} can be reached from here on port {PROBED_PORT}: "
                "first create a firewall that lets only the cluster's machines reach each other "
                "(or add --open, if they need none)"
            )

    def _check_restoration(self, source: Source, running_servers: Sequence[Target]) -> None:
        """Refuse servers that are nodes, unless an earlier call with this backup made them."""
        for server in running_servers:
            node_yaml = self.shell.run(server.ssh, 'cat "$1"', str(paths.SPEC), timeout_s=COMMAND_S)
            if source.sha256 not in node_yaml:
                raise RefusedError(
                    f"{server.name} is a server of a cluster already, and a backup is restored "
                    "onto new ones: go on from it with `nodeagent recover`, or `nodeagent reset` it"
                )

    def _is_open(self, target: Target) -> bool:
        """Whether it can be reached from outside the cluster's network, past any firewall."""
        if target.ssh.rpartition("@")[2] == target.address:
            return False
        return self.shell.is_open(target.ssh, PROBED_PORT)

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
                secrets_json = userdata.secrets_text(cluster, role, keys, self.pki, now)
            staged[role] = userdata.staged_files(cluster, role, secrets_json)
        return staged

    def cluster(
        self, order: Order, found: Cluster, images: Mapping[str, Sections] | None = None
    ) -> Cluster:
        """Return the new cluster: as its owner's file says, and else as it was `found`.

        Between the two comes a backup, or else what the machines' images were baked with.
        """
        file = order.directory / "cluster.yaml"
        owners_text = self.files.read(file) or ""
        defaults = spec.dump(found)
        if order.source is not None:
            defaults = _as_it_was(order.source, defaults)
        elif images:
            defaults |= self._from_image(order, images, owners_text)
        text = completed(owners_text, defaults)
        cluster = spec.parse(text, str(file), Cluster)
        servers = len(order.servers)
        if cluster.cluster != order.name or cluster.servers != servers:
            raise UsageError(
                f"{file} is about cluster {cluster.cluster} with {cluster.servers} servers, and "
                f"the list has {servers} for {order.name}: correct one of them"
            )
        return cluster

    def _from_image(self, order: Order, images: Mapping[str, Sections], text: str) -> Sections:
        """Return what a server's image was baked with, and the owner's `text` has no word on.

        No worker's image counts: its root would choose what the servers run.
        """
        server = next((server.name for server in order.servers if server.name in images), None)
        if server is None:
            return {}
        owners_keys = _keys_in(text) or {}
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
        return userdata.files_of(user_data)
    except (yaml.YAMLError, LookupError, TypeError, ValueError, RecursionError) as error:
        raise HostError("read the user-data of", server.name, "it has sent none") from error


def _without_cluster(targets: Iterable[Target], facts: FactsByName) -> list[Target]:
    """The machines that are no nodes yet."""
    return [target for target in targets if not facts[target.name].cluster]


def _check_machine(target: Target, facts: MachineFacts, cluster: str) -> None:
    """Refuse a node of another cluster, an address that it has not, and an old Python."""
    if facts.cluster not in ("", cluster):
        raise RefusedError(
            f"{target.name} is a node of cluster {facts.cluster}: take it out of the list, or out "
            "of that cluster (nodeagent leave, then nodeagent reset there)"
        )
    if not facts.network:
        raise RefusedError(
            f"{target.name} has no address {target.address}: give the one that it has in the "
            "cluster's network as the third word of its line"
        )
    if facts.python < OLDEST_PYTHON:
        version = ".".join(map(str, facts.python))
        raise RefusedError(
            f"{target.name} has Python {version}, and nodeagent needs 3.10 or newer: create it "
            "from a newer image (Debian 12, Ubuntu 22.04 or newer)"
        )


def _check_host_names(new_targets: Sequence[Target], facts: FactsByName) -> None:
    """Refuse host names that are taken or cannot name a node: such a machine is never ready.

    They are left to their owner to change, as /etc/hosts, mail and certificates may go by them.
    """
    counts = Counter(machine.hostname for machine in facts.values())
    node_names = {machine.hostname for machine in facts.values() if machine.cluster}
    faults = []
    commands = []
    for target in new_targets:
        hostname = facts[target.name].hostname
        if hostname == target.name.lower() and hostname not in node_names:
            continue  # it is the others that have to give way
        if counts[hostname] == 1 and re.fullmatch(NODE_NAME, hostname):
            continue
        faults.append(f"{target.name} is called {hostname!r}")
        login = target.ssh if "@" in target.ssh else f"root@{target.ssh}"
        sudo = "" if login.startswith("root@") else "sudo "
        name = "NAME" if target.name.lower() in node_names else target.name
        commands.append(f"ssh {login} {sudo}hostnamectl set-hostname {name}")
    if faults:
        raise RefusedError(
            f"{', '.join(faults)}, and each node needs a host name of its own, of letters, digits "
            f"and dashes: {' && '.join(commands)}"
        )


def _baked_sections(targets: Iterable[Target], facts: FactsByName) -> dict[str, Sections]:
    """Return what the images of these machines were baked with, by name; raises SpecError."""
    images: dict[str, Sections] = {}
    for target in targets:
        text = facts[target.name].baked
        if text:
            images[target.name] = baked.parse(text, target.name)
    return images


def _processor_of(program: Path) -> str:
    """Return which kind of processor a release's file is for; "" where it does not say.

    Its name ends in that, unless it was installed as `nodeagent`. So does what it runs first.
    """
    named = re.search(r"-(x86_64|aarch64)\.pyz$", program.name)
    if named:
        return named[1]
    try:
        with zipfile.ZipFile(program) as archive:
            call = re.search(rb"^main\('(\w+)'\)$", archive.read("__main__.py"), re.MULTILINE)
    except (OSError, KeyError, zipfile.BadZipFile):
        return ""
    return call[1].decode() if call else ""


def check_processor(name: str, processor: str, program: Path) -> None:
    """A release has a file for each kind of processor."""
    if _processor_of(program) not in ("", processor):
        raise RefusedError(
            f"{name} has another kind of processor ({processor}) than {program.name} "
            "is for: name its file with --program"
        )


def new_cluster(order: Order, facts: FactsByName) -> Cluster:
    """Return a new cluster of these machines; raises RefusedError where an address is unclear."""
    networks = {machine.network for machine in facts.values()}
    has_metadata = all(machine.is_told for machine in facts.values())
    if len(networks) > 1 and not has_metadata:
        raise RefusedError(
            f"these machines are in several networks ({', '.join(sorted(networks))}): write a "
            f"cluster file, {order.directory}/cluster.yaml, with `address: INTERFACE`"
        )
    return Cluster(
        cluster=order.name,
        servers=len(order.servers),
        address=PRIVATE if has_metadata else networks.pop(),
        join=tuple(server.address for server in order.servers),
        consul=Consul(image=NEW_IMAGE),
    )


def _as_it_was(source: Source, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cluster's file in a backup, with where the new machines are from the defaults."""
    saved = spec.dump(spec.parse(source.backup.spec, "the backup's node.yaml", Spec))
    for key in ("role", "restore"):
        saved.pop(key, None)
    # A node's spec that names no image means another one than a cluster file does.
    saved["consul"] = {"image": spec.FIRST_IMAGE, **saved.get("consul", {})}
    return saved | {key: defaults[key] for key in ("servers", "address", "join")}


def _keys_in(text: str) -> dict[str, Any] | None:
    """Return what the owner's cluster file holds; None where that is no keys."""
    try:
        content = yaml.safe_load(text) or {}
    except yaml.YAMLError:
        return None
    return content if isinstance(content, dict) else None


def completed(text: str, defaults: Mapping[str, Any]) -> str:
    """Return the owner's cluster file with those of the defaults whose keys it lacks.

    The owner's lines stay where they are, because messages name them by their numbers. A text that
    holds no keys is returned as it is: whoever parses it says what is wrong.
    """
    content = _keys_in(text)
    if content is None:
        return text
    missing = {}
    for key, value in defaults.items():
        if key not in content:
            missing[key] = value
    if text.lstrip().startswith("{"):  # JSON, say, to which no line can be added
        return yaml.safe_dump({**content, **missing}, sort_keys=False)
    if not missing:
        return text
    further_lines = yaml.safe_dump(missing, sort_keys=False)
    return f"{text.rstrip()}\n{further_lines}"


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
