"""Prepares the files from which new machines install themselves, and copies them over SSH.

They are the same files that a machine would find in its user-data (`laptop/user_data.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import yaml

from nodeagent.core import paths
from nodeagent.core.advice import Say
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, MachineFacts, resolve_address
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.bootstrap.settings import Sections, baked_sections
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.directory.directory import ClusterDirectory, ClusterYaml
from nodeagent.laptop.directory.fingerprints import fingerprints_of_secrets
from nodeagent.laptop.directory.key_files import load_or_create_keys
from nodeagent.laptop.directory.records import not_among, servers_among
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.installer import SshInstaller, parse_user_data
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.laptop.user_data import StagedFile, secrets_text, staged_files, with_setting
from nodeagent.machine.protocols import Clock, Pki, Web
from nodeagent.shared.engine_packages import Source
from nodeagent.spec import cluster_secrets, editing, spec
from nodeagent.spec.keys import Agent, Cluster, Restore
from nodeagent.spec.spec import Role, Spec

FilesByRole = dict[Role, tuple[StagedFile, ...]]


@frozen_dataclass
class NodeFiles:
    """Prepares and installs the files for the new nodes of one cluster."""

    directory: ClusterDirectory
    installer: SshInstaller
    web: Web
    pki: Pki
    clock: Clock
    say: Say

    def from_server(self, server: Target, targets: Sequence[Target]) -> FilesByRole:
        """Return the files for new nodes of a running cluster, from a server's user-data."""
        staged: FilesByRole = {}
        roles = {target.role for target in targets}
        for role in sorted(roles):
            user_data = renewal.fetch_user_data(self.directory, self.installer, server, role)
            staged[role] = parse_user_data(user_data, server)
        return staged

    def for_first_nodes(
        self, request: BootstrapRequest, targets: Sequence[Target], cluster: Cluster, processor: str
    ) -> FilesByRole:
        """Return the files for a cluster's first nodes, and upload the program to each node.

        Keys that an interrupted run has generated are reused.
        """
        keys = None
        server = servers_among(targets)[0]
        program = None
        # Unless the user specifies a source, later machines fetch the program from the servers.
        if not cluster.agent.url and not cluster.agent.package:
            program = request.find_program(processor)
            preflight.check_processor(server.name, processor, program)
        self.directory.ignore_keys(self.say)
        if request.source is not None:
            keys = request.source.keys
            sha256 = request.source.sha256
            at, sources = request.source.selection.at, request.source.selection.sources
            restore = Restore(sha256=sha256, at=f"{at} UTC" if at else None, sources=sources)
            cluster = replace(cluster, restore=restore)
            self.installer.upload(server, request.source.path, paths.RESTORE_FILES / sha256, sha256)
        elif cluster.is_secured:
            file, files = self.directory.secrets_file, self.directory.files
            keys = load_or_create_keys(file, files, self.pki, self.clock)
        keys_text = "" if keys is None else cluster_secrets.dump(keys).reveal()
        self.directory.record_fingerprints(fingerprints_of_secrets(keys_text))
        if program is not None:
            digest = self.web.digest(str(program))
            cluster = replace(cluster, agent=Agent(sha256=digest))
            destination = paths.release(digest)
            in_parallel(
                lambda each: self.installer.upload(each, program, destination, digest), targets
            )

        staged: FilesByRole = {}
        for role in {target.role for target in targets}:
            secrets_json = None
            if keys is not None:
                now = self.clock.now()
                secrets_json = secrets_text(cluster, role, keys, self.pki, now)
            staged[role] = staged_files(cluster, role, secrets_json)
        return staged

    def with_new_server_count(
        self, staged: FilesByRole, cluster: Cluster, targets: Sequence[Target]
    ) -> FilesByRole:
        """Increase `servers` in the new specs: with 1, a new server would elect itself."""
        servers = servers_among([*not_among(self.directory.machines(), targets), *targets])
        if len(servers) <= cluster.servers:
            return staged
        return {
            role: with_setting(files, "servers", len(servers)) for role, files in staged.items()
        }

    def install_all(
        self, targets: Sequence[Target], facts: FactsByName, staged: FilesByRole, cluster: Cluster
    ) -> None:
        images = baked_sections(targets, facts)
        files: dict[str, Sequence[StagedFile]] = {}
        for target in targets:
            own_yaml = self.directory.node_yaml(facts[target.name].hostname)
            files[target.name] = _with_own_settings(staged[target.role], own_yaml)
            if resolve_address(cluster.address, facts[target.name]) != target.address:
                files[target.name] = with_setting(files[target.name], "address", target.address)
                self.say(
                    f"{target.name}: gets `address: {target.address}`, which the cluster's "
                    f"`address: {cluster.address}` does not select uniquely there"
                )
            image = images.get(target.name, {})
            self._warn_of_differences(target, facts[target.name], image, files[target.name])
            if facts[target.name].is_booting:
                self.say(f"{target.name}: its installation begins when cloud-init has ended")
        self.installer.install_all(targets, files, self.chosen_sources(targets, facts))

    def chosen_sources(self, targets: Sequence[Target], facts: FactsByName) -> dict[str, Source]:
        """Return `engine.packages` by name, for the machines for which the directory sets it."""
        sources: dict[str, Source] = {}
        for target in targets:
            own_yaml = self.directory.node_yaml(facts[target.name].hostname)
            source = own_yaml.engine_source or self.directory.cluster_yaml().engine_source
            if source is not None:
                sources[target.name] = source
        return sources

    def _warn_of_differences(
        self, target: Target, facts: MachineFacts, image: Sections, files: Sequence[StagedFile]
    ) -> None:
        """Warn if this node's name will differ from the list, or its `engine` from its image."""
        if facts.hostname != target.name.lower():
            self.say(
                f"{target.name}: the cluster will call it {facts.hostname}, which is its host name"
            )
        if "engine" not in image:
            return
        node = spec.parse(files[0].text, f"node.yaml of {target.name}", Spec)
        if spec.dump(replace(node.engine, packages=None)) != image["engine"]:
            self.say(
                f"{target.name}: its image was baked with another `engine` than the cluster has, "
                f"and it gets the cluster's; to keep the image's, put that into "
                f"{self.directory.node_yaml(facts.hostname).path} and run `nodeagent push`"
            )


def _with_own_settings(files: Sequence[StagedFile], own_yaml: ClusterYaml) -> Sequence[StagedFile]:
    """Return a new machine's files with the settings of its file in nodes/, if it has one."""
    if not own_yaml.content:
        return files
    node_yaml, *others = files
    node = spec.parse(editing.overlay(node_yaml.text, own_yaml.text), str(own_yaml.path), Spec)
    return (replace(node_yaml, text=yaml.safe_dump(spec.dump(node), sort_keys=False)), *others)
