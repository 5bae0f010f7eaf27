"""`deploy`: checks a stack, deploys it with Docker's client, and waits for the result.

It keeps no state of its own. Everything that a later run needs is in the Swarm: labels, constraints
and names.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Sequence
from typing import IO

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.core.redaction import redact
from nodeagent.laptop import volumes
from nodeagent.laptop.deploy import versions
from nodeagent.laptop.deploy.rollout import ServiceOutcome, StackRollout, stalled_services
from nodeagent.laptop.deploy.stack import Stack
from nodeagent.laptop.deploy.versions import StoredFiles, Version
from nodeagent.laptop.deploy.volume_plan import Pins
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import RemoteServices, find_manager
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S
from nodeagent.machine.docker.cli import DockerCli, DockerRefuses
from nodeagent.shared import service_state
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import local_mounts
from nodeagent.shared.volumes.problems import label_command

DIAL_SCRIPT = "exec docker system dial-stdio"
# `docker service logs` can hang if a node is down.
LOG_SCRIPT = 'timeout 10 docker service logs --raw --tail 10 -- "$1" 2>&1'
MAX_ATTEMPTS = 3  # the Swarm rejects an update if the service has changed since it was read


@frozen_dataclass
class DeployRequest:
    stack: Stack
    is_plan: bool
    timeout_s: float
    explain: Callable[[str], None]  # prints what `diagnose` says about a service or a stack


class _TimedOut(RefusedError):
    exit_code = Exit.WAITING


@frozen_dataclass
class _Deployment:
    cluster: RemoteCluster
    docker: DockerCli
    request: DeployRequest
    stack: Stack
    server: Target
    before: SwarmListing

    def run(self) -> int:
        cluster, stack = self.cluster, self.stack
        pins = self._plan_pins()
        stored = node_state.read_record(cluster, self.server, versions.SCRIPT, StoredFiles)
        wanted = versions.name_versions(stack, stored)
        existing = list(stored.versions_of(stack.name))
        self._say_plan(pins, [each for each in wanted if each not in existing])
        if self.request.is_plan:
            cluster.say("Nothing was changed. To deploy, leave out --plan.")
            return Exit.OK
        self._record_volumes(pins)
        for service, constraint in pins.constraints:
            stack.add_constraint(service, constraint)
        self._deploy()
        self._replace_stalled_tasks()
        after = self._wait()
        used = versions.used_versions(after.services)
        self._remove([each for each in existing if each not in used and each not in wanted])
        cluster.say(Done(f"Stack {stack.name} is up."))
        return Exit.OK

    @property
    def _servers(self) -> list[Target]:
        return sorted(self.cluster.servers, key=lambda each: each != self.server)

    # -- Planning

    def _plan_pins(self) -> Pins:
        cluster, stack = self.cluster, self.stack
        locations = Locations(self.before, keys_of(cluster.directory.cluster_name()), {})
        if any(map(local_mounts, stack.services.values())):
            locations = volumes.with_records(cluster, self._servers, locations)
        unlisted = [node for node in self.before.nodes if cluster.machine_of(node) is None]
        pins = Pins(stack, locations, cluster.directory, unlisted).make()
        if pins.records or pins.problems:
            locations = volumes.with_present_volumes(cluster, locations)
            pins = Pins(stack, locations, cluster.directory, unlisted).make()
        if problems := list(stack.two_writers(locations.shared)):
            raise SpecError((*problems, *pins.problems))
        if pins.problems:
            raise RefusedError("\n".join(one_line(str(each)) for each in pins.problems))
        return pins

    def _say_plan(self, pins: Pins, new_versions: Sequence[Version]) -> None:
        say, stack = self.cluster.say, self.stack
        if stack.files.dropped:
            keys = ", ".join(sorted(stack.files.dropped))
            say(f"Ignoring keys that have no effect in a Swarm: {keys}.")
        for volume, node in pins.records.items():
            if volume in pins.new_volumes:
                say(one_line(f"The new volume {volume} will be on {node.name}."))
            else:
                say(one_line(f"The volume {volume} stays on {node.name}."))
        locations = pins.locations
        for node in locations.swarm.nodes if pins.new_volumes else ():
            if node.state == "ready" and locations.reported_volumes(node) is None:
                say(one_line(f"Warning: it is not known which volumes {node.name} has."))
        for kind, name in new_versions:
            say(f"The {kind} {name} is new.")
        present = {each.name for each in self.before.services if each.stack == stack.name}
        names = {each.name for each in stack.services.values()}
        if others := sorted(present - names):
            remove = self.cluster.directory.command("ssh", "--", "docker", "service", "rm", *others)
            say(
                one_line(
                    f"Services that are not in the file keep running. To remove them: {remove}"
                )
            )
        for service in stack.services.values() if self.request.is_plan else ():
            action = "update" if service.name in present else "create"
            say(one_line(f"{service.name}: {action}, with the image {service.template.image}"))

    # -- Deploying

    def _run_on_server(self, script: str) -> None:
        self.cluster.shell.run(self.server.ssh, script, timeout_s=COMMAND_TIMEOUT_S)

    def _record_volumes(self, pins: Pins) -> None:
        """Record the volumes' nodes. A record is removed only if its volume was never created."""
        commands = []
        for volume, node in pins.records.items():
            former = [each for each in pins.locations.nodes_of(volume) if each != node]
            commands += [label_command("rm", [volume], each) for each in former]
            commands.append(label_command("add", [volume], node))
        if commands:
            self._run_on_server(" && ".join(commands))

    def _deploy(self) -> None:
        def dial(stream: IO[bytes]) -> None:
            self.cluster.shell.attach(self.server.ssh, DIAL_SCRIPT, stdin=stream, output=stream)

        stack = self.stack
        self.cluster.say(f"Deploying stack {stack.name} through {self.server.name}.")
        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                warnings = self.docker.stack_deploy(stack.name, stack.files.copies(), dial)
                break
            except DockerRefuses as error:
                if "out of sequence" in error.cause and attempt < MAX_ATTEMPTS:
                    continue
                advice = "Some services may have been updated. Fix the cause, and deploy again."
                if "only updates to Labels are allowed" in error.cause:
                    advice = "It has its own `name`, so it cannot change: remove that key."
                raise RefusedError(f"{one_line(str(error))}\n{advice}") from error
        # The client wraps its warnings, and repeats them for each service.
        for warning in dict.fromkeys(" ".join(each.split()) for each in warnings.split("\n\n")):
            if warning:
                self.cluster.say(one_line(f"Docker: {warning}"))

    def _replace_stalled_tasks(self) -> None:
        if not any(task.state == "pending" for task in self.before.tasks):
            return
        after, _ = RemoteServices(self.cluster, self._servers).read()
        own = {service.name for service in self.stack.services.values()}
        for name in own.intersection(stalled_services(self.before, after)):
            self._run_on_server(f"docker service update --detach --force -- {shlex.quote(name)}")

    def _remove(self, unused: Sequence[Version]) -> None:
        """Remove unused configs and secrets. The Swarm refuses if one is now in use again."""
        for kind, name in unused:
            try:
                self._run_on_server(shlex.join(["docker", kind, "rm", "--", name]))
                self.cluster.say(one_line(f"Removed the unused {kind} {name}."))
            except HostError as error:
                self.cluster.say(one_line(f"The unused {kind} {name} stays: {error.cause}"))

    # -- Waiting for the result

    def _wait(self) -> SwarmListing:
        """Return the listing in which all services are up."""
        cluster, timeout_s = self.cluster, self.request.timeout_s
        names = [service.name for service in self.stack.services.values()]
        ended = {task.id for task in self.before.tasks if task.has_ended}
        rollout = StackRollout(names, ended, cluster.say)
        read = RemoteServices(cluster, self._servers).read
        for listing, states, waited_s in service_state.watch(read, cluster.clock, timeout_s):
            rollout.update(listing, states, waited_s)
            if not rollout.unfinished:
                return listing
            if rollout.failed:
                break
        culprits = rollout.failed or rollout.unfinished
        self._explain(culprits)
        lines = [one_line(f"  {each.name}: {each.text}") for each in rollout.unfinished]
        if rollout.failed:
            raise RefusedError(
                "\n".join([f"the deployment of {self.stack.name} has failed:", *lines])
            )
        title = f"stack {self.stack.name} is not up after {timeout_s:g} s; the Swarm keeps trying:"
        raise _TimedOut(
            "\n".join([title, *lines, "To wait longer, deploy again with --timeout S."])
        )

    def _explain(self, culprits: Sequence[ServiceOutcome]) -> None:
        cluster = self.cluster
        with contextlib.suppress(HostError):
            self.request.explain(self.stack.name if culprits[1:] else culprits[0].name)
        for culprit in culprits:
            if culprit.task is None or not culprit.task.container_id:
                continue
            with contextlib.suppress(HostError):
                log = cluster.shell.call(
                    self.server.ssh, LOG_SCRIPT, culprit.task.id, timeout_s=COMMAND_TIMEOUT_S
                )
                if lines := redact(log.output).splitlines():
                    cluster.say(f"The last lines in the log of {culprit.name}:")
                    cluster.say("\n".join(f"  {one_line(line[:500])}" for line in lines))


def run(cluster: RemoteCluster, docker: DockerCli, request: DeployRequest) -> int:
    """Return Exit.OK when all services are up; raises SpecError, RefusedError and HostError."""
    server, listing = find_manager(cluster)
    return _Deployment(cluster, docker, request, request.stack, server, listing).run()
