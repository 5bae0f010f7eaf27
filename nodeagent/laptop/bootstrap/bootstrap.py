"""Turns existing machines into a cluster, over SSH (`nodeagent bootstrap`).

Each machine receives the files that it would have found in its user-data, and installs itself from
them. The first machines receive the program over SSH, and later machines fetch it from a server. On
the user's computer, this creates the cluster directory (`laptop/directory/`), with user-data for
more machines.

The remaining work is derived from what each machine reports. The same command therefore resumes
after an interruption, adds new machines to a running cluster, and completes the directory of an
earlier release.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from nodeagent.core.advice import Say, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, RefusedError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import encryption, heartbeat, new_managers
from nodeagent.laptop.bootstrap import containers, own_containers, preflight, start_over
from nodeagent.laptop.bootstrap.exposure import check_exposure
from nodeagent.laptop.bootstrap.machine_facts import (
    FactsByName,
    MachineFacts,
    check_owners_address,
    with_address,
)
from nodeagent.laptop.bootstrap.network_checks import check_isolation, probe_ports
from nodeagent.laptop.bootstrap.next_steps import print_next_steps, print_surviving_workers
from nodeagent.laptop.bootstrap.node_files import NodeFiles
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.bootstrap.settings import NewClusterSettings
from nodeagent.laptop.bootstrap.wrong_cluster import check_which_cluster
from nodeagent.laptop.directory import records, renewal
from nodeagent.laptop.directory.directory import ClusterDirectory, StrictCheck
from nodeagent.laptop.directory.records import as_listed, not_among, servers_among
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.lock import PushLock
from nodeagent.laptop.push.plan import PLAN_ENDING, for_new_node
from nodeagent.laptop.push.push import Pusher
from nodeagent.laptop.ssh.cluster import RemoteCluster, follow_command
from nodeagent.laptop.ssh.inspector import SshInspector
from nodeagent.laptop.ssh.installer import SshInstaller
from nodeagent.laptop.ssh.parallel import shared_property
from nodeagent.laptop.ssh.readiness import NotReady, StatusWatcher
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.laptop.status import find_server, known_state
from nodeagent.laptop.user_data import engine_source, parse_files
from nodeagent.laptop.volumes import restic_credentials
from nodeagent.machine.protocols import Clock, Pki, RemoteShell, Web
from nodeagent.shared.engine_packages import DEFAULT_SOURCE
from nodeagent.shared.records.volume_records import Credentials
from nodeagent.shared.reports import port_access
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Spec


def run(bootstrap: Bootstrap, request: BootstrapRequest) -> int:
    """Create the cluster, wait for its encryption and its volumes, and return the exit code."""
    directory, say = bootstrap.directory, bootstrap.say
    add_machines(bootstrap, request)
    if request.is_plan:
        say(PLAN_ENDING)
        return Exit.OK
    if request.source is None:  # a restore first brings back the data, which needs no container
        containers.check_self_tests(bootstrap.shell, request.targets)
    count = len(request.targets)
    say("The node is ready." if count == 1 else f"All {count} nodes are ready.")
    cluster = bootstrap.listed_cluster()
    exit_code: int = Exit.OK
    if encryption.is_in_settings(directory):
        exit_code = encryption.wait_until_switched(cluster)
    if request.source is not None:
        server, _ = find_server(cluster)
        option = f"--directory={directory.path}"
        exit_code = follow_command(cluster, server, "wait-for-volumes", option) or exit_code
        if exit_code:  # its advice must be the last thing on the screen
            return exit_code
        containers.check_self_tests(bootstrap.shell, request.targets)
    if request.source is not None and directory.is_rehearsal():
        status = shell_command("nodeagent", "status", directory.path)
        say(advise("The rehearsal has succeeded. To look at it:", status))
        uninstall = shell_command("nodeagent", "uninstall", directory.path)
        say(advise("To end it, destroy its machines, or run:", uninstall))
        return exit_code
    restic_credentials.report_storage(cluster, (request.servers or cluster.servers)[0])
    print_next_steps(directory, say)
    if request.source is not None and (state := known_state(cluster, cluster.servers)):
        print_surviving_workers(directory, state, say)
    return exit_code


def add_machines(
    bootstrap: Bootstrap, request: BootstrapRequest, held: PushLock | None = None
) -> None:
    """Install the request's machines, and tell the existing nodes about any new servers.

    `held` is the cluster's lock, if the caller holds it.
    """
    directory = bootstrap.directory
    had_cluster = bootstrap.run(request)
    has_node_files = directory.files.exists(directory.path / "nodes")  # which may need a push
    if (had_cluster or has_node_files) and not request.is_plan:
        pusher = Pusher(bootstrap.listed_cluster(), bootstrap.pki, bootstrap.check_strictly)
        pusher.push_servers(held)


@frozen_dataclass
class Bootstrap:
    """Turns machines into nodes; `say` prints a line of progress."""

    directory: ClusterDirectory
    client: RemoteShell  # unchecked: use `shell`, which verifies each machine
    web: Web
    pki: Pki
    clock: Clock
    say: Say
    check_strictly: StrictCheck = lambda _cluster, _file_name, _lines: None

    @shared_property
    def shell(self) -> CheckedShell:
        return CheckedShell(self.client, self.directory, self.say, accepts_new_machines=True)

    @shared_property
    def inspector(self) -> SshInspector:
        return SshInspector(self.shell, self.clock, self.say)

    @shared_property
    def watcher(self) -> StatusWatcher:
        reword = partial(for_new_node, self.directory)
        return StatusWatcher(self.shell, self.clock, self.say, reword)

    @shared_property
    def installer(self) -> SshInstaller:
        return SshInstaller(self.shell, self.clock, self.say, self.watcher)

    @shared_property
    def node_files(self) -> NodeFiles:
        return NodeFiles(self.directory, self.installer, self.web, self.pki, self.clock, self.say)

    def listed_cluster(self) -> RemoteCluster:
        """Return the cluster with the machines that are currently in machines.txt."""
        machines = self.directory.machines()
        return RemoteCluster(self.directory, machines, self.client, self.clock, self.say)

    def run(self, request: BootstrapRequest) -> bool:
        """Install all machines and wait until they are ready; return whether the cluster existed.

        Raises UsageError or RefusedError before any machine is changed, and HostError if a machine
        cannot be reached or does not become ready.
        """
        self.directory.check_own_cloud_config()
        self.directory.cluster_name()  # rejects an oversized cluster.yaml before any login
        credentials = restic_credentials.read_credentials(self.directory)
        url = heartbeat.read_url(self.directory)
        targets, facts = self._inspect(request)
        requested_names = {target.name for target in request.targets}
        if self._start_over(request, targets, facts):
            if request.is_plan:
                return False
            facts = self.inspector.inspect_all(targets)
            requested_names = set(facts)
            request = replace(request, confirm=lambda _question: None)  # that was all confirmed
        request = replace(request, targets=self._with_roles(targets, facts))
        nodes = [target for target in request.targets if facts[target.name].is_node]
        running_servers = [server for server in request.servers if server in nodes]
        check_which_cluster(self.directory, self.inspector, request, facts, running_servers)
        if running_servers:
            if self.directory.has_other_key():
                raise self.directory.other_key_error()
            records.check_cluster_yaml(
                self.directory, running_servers[0], nodes, facts, is_plan=request.is_plan
            )
        new_nodes = []
        if len(nodes) < len(request.targets):
            new_nodes = self._make_nodes(request, facts, running_servers)
        else:
            self._show_machines(request, facts, new_nodes)
        if request.is_plan:
            return bool(running_servers)
        self.directory.ignore_keys(self.say)
        if running_servers:
            records.add_nodes(self.directory, [*nodes, *new_nodes], facts, running_servers[0])
        unfinished = [node for node in nodes if facts[node.name].lacks_packages]
        requested = [target for target in request.targets if target.name in requested_names]
        stopping = own_containers.to_start(requested, facts)
        with own_containers.started_on_failure(self.inspector, stopping):
            sources = self.node_files.chosen_sources(unfinished, facts)
            self.installer.install_all(unfinished, {}, sources)
            self._wait_ready(request, requested)
        own_containers.start(self.inspector, stopping)
        server = as_listed((running_servers or request.servers)[0], facts)
        cluster = self.write_user_data(server)
        if request.may_create:  # `add` leaves them to `push`
            self._store_secrets(credentials, url, cluster, server)
        if cluster.ports.is_cluster_closed:  # a node is ready only once it has loaded its rules
            self.say(f"ports: {port_access.CLOSED_MESSAGE}")
        return bool(running_servers)

    def _store_secrets(
        self, credentials: Credentials, url: Secret | None, cluster: Cluster, server: Target
    ) -> None:
        """Store the backup storage's credentials and the heartbeat URL in the cluster."""
        if restic_credentials.are_new(credentials, cluster, self.shell, server):
            restic_credentials.store(credentials, cluster, self.shell, server)
        heartbeat.push_url(url, self.directory, cluster, self.shell, server, self.say)

    def _inspect(self, request: BootstrapRequest) -> tuple[Sequence[Target], FactsByName]:
        """Return the listed nodes to join followed by the request's machines, and their facts."""
        self.shell.add_targets(request.targets)
        facts = self.inspector.inspect_all(request.targets, waits=not request.is_plan)
        targets = (*self._find_listed_nodes(request, facts), *request.targets)
        preflight.check_machines(targets, facts)
        preflight.check_rehearsal(targets, facts, is_rehearsal=self.directory.is_rehearsal())
        return targets, facts

    def _start_over(
        self, request: BootstrapRequest, targets: Sequence[Target], facts: FactsByName
    ) -> bool:
        """Reset the nodes of a cluster that has never been ready, if its settings were edited."""
        nodes = [target for target in targets if facts[target.name].is_node]
        if not self._can_start_over(request, targets, facts):
            return False
        changed = start_over.changed_settings(self.directory, nodes, facts)
        if not changed:
            return False
        self.say(
            f"The cluster has never been ready, and you have changed {', '.join(changed)}. So "
            f"{', '.join(node.name for node in nodes)} will start over, and Docker restarts there."
        )
        own_containers.refuse_auto_removed(targets, facts)
        for line in own_containers.describe(targets, facts):
            self.say(line)
        if request.is_plan:
            return True
        # Consul is still listening there, so the probe cannot test its ports yet.
        as_new = {name: replace(each, spec="", ports=()) for name, each in facts.items()}
        trial = replace(request, targets=self._with_roles(targets, facts), is_plan=True)
        replace(self, say=lambda _line: None)._make_nodes(trial, as_new, [])
        request.confirm("Start over?")
        own_containers.record(self.inspector, own_containers.with_containers(nodes, facts))
        if start_over.reset_nodes(self.inspector, nodes):
            return True
        self.say("It has just formed its Swarm, so nothing starts over.")
        return False

    def _can_start_over(
        self, request: BootstrapRequest, targets: Sequence[Target], facts: FactsByName
    ) -> bool:
        is_creation = request.may_create and request.source is None
        return is_creation and start_over.is_possible(self.directory, targets, facts)

    def _wait_ready(self, request: BootstrapRequest, targets: Sequence[Target]) -> None:
        """Wait for these nodes; raises NotReady, with advice on how to change the settings."""
        try:
            self.watcher.wait_ready(targets)
        except NotReady as error:
            facts = self.inspector.inspect_reachable(request.targets)
            if self._can_start_over(request, request.targets, facts):
                raise start_over.with_advice(error, self.directory) from None
            if str(self.directory.cluster_yaml().path) in error.cause:
                command = shell_command("nodeagent", "push", self.directory.path)
                error.followed_by([advise("After that edit, run:", command)])
            raise

    def _find_listed_nodes(
        self, request: BootstrapRequest, facts: dict[str, MachineFacts]
    ) -> list[Target]:
        """Return the nodes in the directory's list, if the request names no running server.

        The request's machines then join their cluster. The nodes' facts are added to `facts`.
        """
        if request.source is not None or any(each.role == "server" for each in facts.values()):
            return []
        others = not_among(self.directory.machines(), request.targets)
        answers = self.inspector.inspect_reachable(others)
        nodes = [other for other in others if other.name in answers and answers[other.name].is_node]
        if any(answers[node.name].role == "server" for node in nodes):
            facts |= {node.name: answers[node.name] for node in nodes}
            return nodes
        if not request.may_create:
            raise RefusedError(
                f"no server in {self.directory.machines_file} answers as a node of cluster "
                f"{request.name}: start one, or correct its login there"
            )
        return []

    def _make_nodes(
        self, request: BootstrapRequest, facts: FactsByName, running_servers: Sequence[Target]
    ) -> list[Target]:
        """Check and install the machines that are not nodes yet; return them with addresses."""
        targets = [target for target in request.targets if not facts[target.name].is_node]
        server = next(iter(running_servers), None)
        preflight.check_processors(targets, facts, server)
        preflight.check_host_names(targets, facts)
        running = [as_listed(each, facts) for each in running_servers]
        preflight.check_docker(
            targets, facts, [each.address for each in running], self.directory.path
        )
        own_containers.refuse_auto_removed(targets, facts)
        cluster: Cluster
        source = DEFAULT_SOURCE
        if server is not None:
            if servers_among(targets):
                new_managers.check(self.listed_cluster(), running)
            staged = self.node_files.from_server(as_listed(server, facts), targets)
            node_yaml = staged[targets[0].role][0].text
            source = engine_source(staged[targets[0].role])
            cluster = spec.parse(node_yaml, f"the user-data of {server.name}", Spec)
            targets = self._with_addresses(targets, facts, cluster.address)
            staged = self.node_files.with_new_server_count(
                staged, cluster, [*running_servers, *targets]
            )
        else:
            targets = self._with_addresses(targets, facts, self.directory.cluster_yaml().address)
            settings = self.new_settings(request)
            cluster = settings.for_first_nodes(targets, facts, may_be_open=request.may_be_open)
        for target in targets:
            self.directory.check_node_yaml(
                facts[target.name].hostname, cluster, self.check_strictly
            )
        self._show_machines(request, facts, targets)
        self.say(self._describe_cluster(request, cluster, server))
        chosen = self.node_files.chosen_sources(targets, facts)
        source = cluster.engine.packages or source
        changes = preflight.describe_changes(targets, facts, cluster, chosen, source)
        for line in (*changes, *own_containers.describe(targets, facts)):
            self.say(line)
        self._check_network(request, cluster, targets, running, facts)
        if request.is_plan:
            return targets
        if stopping := own_containers.with_containers(targets, facts):
            request.confirm(own_containers.QUESTION)
            own_containers.record(self.inspector, stopping)
        request.before_install()
        if server is None:
            staged = self.node_files.for_first_nodes(
                request, targets, cluster, facts[targets[0].name].processor
            )
            # Before the installation, so that `diagnose` and `logs` can explain one that fails.
            nodes = [target for target in request.targets if facts[target.name].is_node]
            records.complete_cluster_yaml(self.directory, cluster)
            self._replace_list([as_listed(each, facts) for each in (*nodes, *targets)])
        stopping = own_containers.to_start(targets, facts)
        with own_containers.started_on_failure(self.inspector, stopping):
            self.node_files.install_all(targets, facts, staged, cluster)
        return targets

    def _check_network(
        self,
        request: BootstrapRequest,
        cluster: Cluster,
        targets: Sequence[Target],
        servers: Sequence[Target],
        facts: FactsByName,
    ) -> None:
        location = str(self.directory.cluster_yaml().path)
        for target in targets:
            preflight.check_consul_ports(target.name, facts[target.name].ports, cluster, location)
        if cluster.is_isolated:
            check_isolation(targets, facts)
        for line in check_exposure(self.shell, self.directory, request, cluster, targets, facts):
            self.say(line)
        for line in probe_ports(self.shell, self.clock, request, cluster, targets, servers, facts):
            self.say(line)
        containers.check_firewalls(self.shell, cluster, targets, facts)

    def _describe_cluster(
        self, request: BootstrapRequest, cluster: Cluster, server: Target | None
    ) -> str:
        """Return a sentence on whether the machines join or create a cluster, and with what key."""
        name, keys = cluster.cluster, self.directory.secrets_file
        if server is not None:
            return f"The new machines join the running cluster {name}, through {server.name}."
        if request.source is not None:
            return f"This restores the cluster {name}, with the key in {keys}."
        if not cluster.is_secured:
            return f"This creates the cluster {name}, without security."
        if self.directory.files.exists(keys):
            return f"This creates the cluster {name}, with the existing key in {keys}."
        return f"This creates the cluster {name}, with a new key."

    def _replace_list(self, machines: Sequence[Target]) -> None:
        """Write a new cluster's machines.txt. An old list with other logins is kept as a copy."""
        directory = self.directory
        logins = {machine.login[1:] for machine in machines}
        if any(listed.login[1:] not in logins for listed in directory.machines()):
            copy = directory.unused_name(directory.machines_file)
            directory.files.write(copy, directory.files.read(directory.machines_file) or "", 0o644)
            self.say(f"The list of the earlier machines is kept as {copy}.")
        directory.write_machines(machines)

    def new_settings(self, request: BootstrapRequest) -> NewClusterSettings:
        return NewClusterSettings(
            self.directory,
            request.name,
            request.servers,
            request.source,
            self.say,
            self.check_strictly,
        )

    def _with_addresses(
        self, targets: Sequence[Target], facts: FactsByName, spec_address: str
    ) -> list[Target]:
        """Return new machines with their cluster addresses; raises RefusedError."""
        located = [with_address(t, facts[t.name], spec_address) for t in targets]
        cluster_yaml = self.directory.cluster_yaml()
        # Once there is a list of machines, the `address` in the file may be one that we chose.
        is_owners = spec_address == cluster_yaml.address and not self.directory.machines()
        if spec_address and is_owners:
            for target in located:
                check_owners_address(target, facts[target.name], spec_address, cluster_yaml.path)
        preflight.check_addresses_differ(located)
        return located

    def _show_machines(
        self, request: BootstrapRequest, facts: FactsByName, new_nodes: Sequence[Target]
    ) -> None:
        """Print the name, addresses and role of each machine."""
        nodes = [target for target in request.targets if facts[target.name].is_node]
        machines = [*(as_listed(node, facts) for node in nodes), *new_nodes]
        self.say(machine_list.dump(machines).rstrip())
        warning = machine_list.role_warning(machines)
        if warning and servers_among(new_nodes):
            self.say(warning)

    def write_user_data(self, server: Target) -> Spec:
        """Save the user-data that this server generates, and return the spec in it."""
        user_data = renewal.renew_user_data(self.directory, self.installer, server, self.pki)
        node_yaml = parse_files(user_data)[0].text
        node = spec.parse(node_yaml, f"the user-data of {server.name}", Spec)
        self.say(f"ports: {port_access.describe_access(node.ports)}")
        return node

    def _with_roles(self, targets: Sequence[Target], facts: FactsByName) -> tuple[Target, ...]:
        """Return the targets, with existing nodes in their present roles; raises UsageError."""
        listed_servers = servers_among(self.directory.machines())
        with_roles = []
        for target in targets:
            role = facts[target.name].role
            if role is None:
                with_roles.append(target)
                continue
            is_named_server = target.role == "server" or target.is_role_unclear
            if role == "server" and not is_named_server:
                # Root on a worker can claim that, and `push` trusts the servers in the list.
                if not_among([target], listed_servers):
                    raise RefusedError(
                        f"{target.name} says that it is a server, and you have not named it as "
                        "one: if it is one, name it with --servers or --role server"
                    )
            elif role != target.role and not target.is_role_unclear:
                command = shell_command("nodeagent", "push", self.directory.path)
                self.say(
                    f"{target.name}: stays a {role}; to change that, edit its role in "
                    f"{self.directory.machines_file} and run `{command}`"
                )
            with_roles.append(replace(target, role=role, is_role_unclear=False))
        machine_list.check_roles(with_roles)
        return tuple(with_roles)
