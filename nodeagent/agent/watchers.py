"""Threads that wake the agent's loop as soon as an event needs a round."""

from __future__ import annotations

import contextlib
import threading

from nodeagent import paths
from nodeagent.converge.cycle import Cycle
from nodeagent.errors import HostError
from nodeagent.machine.model import Callback
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.steps.classic import membership
from nodeagent.steps.consul import quorum
from nodeagent.steps.swarm import mode


def watch(
    host: Host, spec: Spec, stop: threading.Event, on_consul_event: Callback
) -> tuple[threading.Thread, ...]:
    """Start threads that wake the loop on events, until `stop` is set.

    The events are: the Engine or one of nodeagent's containers has stopped, a routing rule is gone,
    the cluster's keys in Consul have changed, a classic Swarm has another leader, or a new
    machine's packages are installed. `on_consul_event` is called whenever the watch on the
    cluster's keys wakes the loop, which includes the end of an outage of Consul.
    """

    wake = host.clock.wake

    def on_engine() -> None:
        host.systemd.watch(paths.ENGINE_UNIT, wake, stop)

    def on_consul() -> None:
        # A server has to handle everything below the cluster's prefix, a worker only what concerns
        # all workers. If workers were woken by every other node's keys, each node that joins would
        # make all the others query Consul.
        prefix = spec.key_prefix if spec.is_server else f"{spec.key_prefix}worker/"

        def wake_all() -> None:
            wake()
            on_consul_event()

        host.consul.watch(prefix, wake_all, stop)

    def on_primary() -> None:
        is_classic = False
        with contextlib.suppress(HostError):  # dockerd cannot be read: the timer has to do
            is_classic = mode.decide(spec, host).is_classic
        if is_classic:
            host.consul.watch(membership.LEADER_KEY, wake, stop)

    def on_containers() -> None:
        host.system_engine.watch(wake, stop)

    def on_rules() -> None:
        host.network.watch_rules(wake, stop)

    def on_packages() -> None:
        host.files.watch_lock(paths.PACKAGES_PENDING, wake)

    threads = []
    for watcher in (on_engine, on_consul, on_primary, on_containers, on_rules, on_packages):
        thread = threading.Thread(target=watcher, name=watcher.__name__, daemon=True)
        thread.start()
        threads.append(thread)
    return tuple(threads)


def has_lost_leader(host: Host, cycle: Cycle) -> bool:
    """Whether Consul had a leader in the last cycle, and has none now.

    No thread can watch for that, because a blocking query keeps waiting when its server is cut off.
    So the loop polls while it sleeps.
    """
    if not cycle.is_ready or cycle.state_of(quorum.STEP) != "done":
        return False
    try:
        return not host.consul.leader()
    except HostError:
        return True
