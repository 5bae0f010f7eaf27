"""Masks a stack's secrets in all output of `deploy` and `rollback`, which includes its logs."""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.core.known_secrets import KnownSecrets, secrets_in_text, secrets_in_variable
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine import standard_streams
from nodeagent.machine.swarm.services import SwarmService


class StackMask(KnownSecrets):
    """Learns secrets and public names from whatever the command has read."""

    def add_project(self, project: Project) -> None:
        self.add(project.secrets)
        self.add_public([project.name])
        for section in ("services", "volumes", "networks", "configs", "secrets"):
            self.add_public(project.model.get(section) or ())

    def add_services(self, services: Iterable[SwarmService]) -> None:
        """Running services count too, because their logs may quote an earlier password."""
        for service in services:
            template = service.template
            for variable in template.environment:
                name, _, value = variable.partition("=")
                self.add(secrets_in_variable(name, value))
            command = [*(template.container.get("Command") or ()), *template.arguments]
            for words in (command, template.health_check.test):
                self.add(secrets_in_text(" ".join(["", *words])))
            self.add_public([service.name, template.image])
            self.add_public(mount.source for mount in template.mounts)


def mask_output(cluster: RemoteCluster, command: Iterable[str]) -> StackMask:
    """Return the mask of both standard streams. It leaves the words of `command` readable."""
    mask = StackMask()
    mask.add_public([*command, *(machine.name for machine in cluster.machines)])
    standard_streams.mask_with(mask.masked)
    return mask
