"""Waits, from the user's computer, until the services that ran before a change are up again."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from nodeagent.core.advice import advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    RemoteCommandFailed,
    describe_error,
    first_answer,
    listed_servers,
)
from nodeagent.laptop.ssh.parallel import PUSH_TIMEOUT_S
from nodeagent.laptop.ssh.swarm_report import SwarmReport, read_swarm
from nodeagent.machine import polling
from nodeagent.shared.service_state import ServiceState, states_of, wait_until_up
from nodeagent.shared.swarm_listing import SwarmListing

PATIENCE_S = 45.0  # for services that keep failing, when no later step could fix them
ELECTION_TIMEOUT_S = 120.0  # for a server to list the services again


class ServicesDown(RefusedError):
    """Services are not up. The last line is the command that explains the first of them."""

    def __init__(self, cluster: RemoteCluster, left: Sequence[ServiceState], context: str) -> None:
        self.names = one_line(", ".join(each.name[:64] for each in left))
        diagnose = shell_command("nodeagent", "diagnose", cluster.directory.path, left[0].name[:64])
        heading = advise(f"{context}, but these services are not up:")
        super().__init__([heading.indented(*map(str, left)), advise("To see why, run:", diagnose)])


def find_manager(cluster: RemoteCluster, *about: str) -> tuple[Target, SwarmListing]:
    """Return the first server whose Swarm has a quorum, and its listing; see `read_swarm`.

    Raises HostError if there is none, and RefusedError for a classic Swarm.
    """
    server, listing, _ = ask_manager(cluster, *about)
    return server, listing


def ask_manager(
    cluster: RemoteCluster, *about: str, has_releases: bool = False
) -> tuple[Target, SwarmListing, float]:
    """Like `find_manager`, and also return the time on that server."""

    def ask(server: Target) -> tuple[SwarmListing, float]:
        report = read_swarm(cluster, server, *about, has_releases=has_releases)
        if report.is_classic:
            raise RefusedError("this command needs services, which a classic Swarm does not have")
        return _listing_in(report, server)

    server, (listing, now) = first_answer(ask, listed_servers(cluster))
    return server, listing, now


@frozen_dataclass
class RemoteServices:
    """The services of a native Swarm, as the first of these servers that answers lists them."""

    cluster: RemoteCluster
    servers: Sequence[Target]
    about: Sequence[str] = ()  # see `read_swarm`

    def running(self) -> set[str]:
        """Return the ids of the services that have all their tasks.

        If no server lists them, that is not an error: the change may be what repairs the Swarm.
        """
        try:
            listing, now = self.read(timeout_s=0)
        except HostError:
            self.cluster.say("No server can list the services, so they are not waited for.")
            return set()
        states = states_of(listing, now)
        return {id_ for id_ in states if states[id_].has_its_tasks}

    def wait(
        self,
        ids: Collection[str] | None,
        context: str,
        timeout_s: float = PUSH_TIMEOUT_S,
        patience_s: float = PATIENCE_S,
    ) -> None:
        """Wait until these services (None: all) are up; `context` begins the error message."""
        if ids is not None and not ids:
            return
        cluster, has_waited = self.cluster, False

        def report(names: str) -> None:
            nonlocal has_waited
            has_waited = True
            cluster.say(Progress.of("services", f"wait for {names}"))

        left = wait_until_up(
            self.read, ids, cluster.clock, report, timeout_s=timeout_s, patience_s=patience_s
        )
        if left:
            raise ServicesDown(cluster, left, context)
        if has_waited:
            cluster.say(Progress.of("services", "up"))

    def read(self, timeout_s: float = ELECTION_TIMEOUT_S) -> tuple[SwarmListing, float]:
        """Return the listing, and the time on its server; raises HostError."""
        errors: dict[Target, HostError] = {}
        for _ in polling.attempts(self.cluster.clock, interval_s=2, timeout_s=timeout_s):
            for server in self.servers:
                try:
                    return _listing_in(read_swarm(self.cluster, server, *self.about), server)
                except HostError as error:
                    errors[server] = error
        causes = "; ".join(str(describe_error(server, error)) for server, error in errors.items())
        hint = advise("see", shell_command("nodeagent", "diagnose", self.cluster.directory.path))
        raise HostError("list", "the services", f"no server answers for the Swarm: {causes}", hint)


def _listing_in(report: SwarmReport, server: Target) -> tuple[SwarmListing, float]:
    if not report.nodes:
        no_manager = "its Docker Engine is no manager of a Swarm that has a leader"
        raise RemoteCommandFailed(server, one_line(report.other_engine) or no_manager)
    return report.listing, report.now
