"""Fetches the images and directories of restored services, or names the stacks to deploy again."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.agent.features.cluster_backups import image_backups
from nodeagent.agent.features.cluster_backups.image_backups import images_of_services
from nodeagent.core.advice import Fix, Line, Say
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.needed_images import needed_digests
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class MissingImages:
    """The services whose image or directory neither a server nor the storage has supplied."""

    services: Sequence[SwarmService]
    causes: Sequence[str]
    is_rehearsal: bool

    @property
    def names(self) -> set[str]:
        return {each.name for each in self.services}

    def error(self, directory: str) -> RefusedError:
        lack = f"the cluster lacks the images or directories of {', '.join(sorted(self.names))}"
        lines: list[Line] = [one_line(f"{lack}: {'; '.join(self.causes)}.")]
        if set(self.causes) - image_backups.ABSENT:
            lines.append("The servers keep trying to fetch them.")
        stacks = sorted({each.stack for each in self.services} - {""})
        if stacks and self.is_rehearsal:  # a deployment could end its isolation
            names = ", ".join(stacks)
            lines.append(one_line(f"After a real restore, you would have to deploy {names} again."))
        elif stacks:
            lines.append("To send them again, run this in the project directory of each stack:")
            for stack in stacks:
                lines.append(Fix(shell_command("nodeagent", "deploy", directory, "--name", stack)))
        return RefusedError(lines)


def fetch_for(
    spec: NodeSpec, host: Host, services: Sequence[SwarmService], say: Say
) -> MissingImages | None:
    """Copy what these services need to this server; return None if it then has everything."""
    store = ClusterImages()
    wanted = [image for image in images_of_services(services) if not store.is_complete(image)]
    if not wanted:
        return None
    say("Fetching the services' images and directories.")
    causes = image_backups.obtain(spec, host, wanted)
    lacking = [each for each in services if causes.keys() & set(images_of_services([each]))]
    return MissingImages(lacking, sorted(set(causes.values())), spec.rehearsal) if causes else None


def fetch_for_rollbacks(spec: NodeSpec, host: Host, say: Say) -> None:
    """Copy what the stored releases need to this server. Without it, the restore still succeeds."""
    if not (spec.backups.volumes.repository and images_of_services(host.engine.swarm_services())):
        return
    by_stack, store = needed_digests(host.engine), ClusterImages()
    wanted = [it for it in sorted(set().union(*by_stack.values())) if not store.is_complete(it)]
    if not wanted:
        return
    say("Fetching the images and directories of earlier releases.")
    causes = image_backups.obtain(spec, host, wanted)
    if stacks := sorted(name for name, images in by_stack.items() if images & causes.keys()):
        lack = f"an earlier release of {', '.join(stacks)} lacks an image or a directory"
        say(one_line(f"Warning: {lack}: {'; '.join(sorted(set(causes.values())))}."))
