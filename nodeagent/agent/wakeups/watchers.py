"""Threads that wake the agent's loop as soon as an event needs a round."""

from __future__ import annotations

import contextlib
import threading
from functools import partial

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.steps.classic import swarm_containers
from nodeagent.agent.steps.consul import quorum
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.agent.wakeups.key_changes import find_readers
from nodeagent.agent.wakeups.pending_wakeups import Wakeups
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Callback
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import Spec


def watch(
    host: Host,
    spec: Spec,
    stop: threading.Event,
    wakeups: Wakeups,
    *,
    wake_registrar: Callback,
    wake_publisher: Callback,
) -> tuple[threading.Thread, ...]:
    """Start threads that wake the loop on events, until `stop` is set.

    The events are: the Engine or one of nodeagent's containers has stopped, a routing rule is gone,
    the cluster's keys in Consul have changed, a classic Swarm has another leader, or a new
    machine's packages are installed. The registrar and the publisher are woken for keys that they
    may depend on, and at the end of an outage of Consul. The watches of Consul and of the rules
    also wake the loop when they begin, which covers all earlier events.
    """
    wake = wakeups.wake

    def on_engine() -> None:
        host.systemd.watch(paths.ENGINE_UNIT, wake, stop)

    def on_consul() -> None:
        # A server has to handle everything below the cluster's prefix, a worker only what concerns
        # all workers. If workers were woken by every other node's keys, each node that joins would
        # make all the others query Consul.
        prefix = spec.key_prefix if spec.is_server else f"{spec.key_prefix}worker/"
        keys = KvKeys(spec.key_prefix)
        on_change = partial(_wake_readers, keys, wakeups, wake_registrar, wake_publisher)
        host.consul.watch(prefix, on_change, stop)

    def on_primary() -> None:
        is_classic = False
        with contextlib.suppress(HostError):  # dockerd cannot be read: the timer has to do
            is_classic = native_or_classic.decide(spec, host).is_classic
        if is_classic:
            host.consul.watch(swarm_containers.LEADER_KEY, lambda _changed_keys: wake(), stop)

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


def _wake_readers(
    keys: KvKeys,
    wakeups: Wakeups,
    wake_registrar: Callback,
    wake_publisher: Callback,
    changed_keys: frozenset[str] | None,
) -> None:
    """Wake what depends on these keys, or everything if that is not known."""
    readers = None if changed_keys is None else find_readers(keys, changed_keys)
    if readers is None:
        wakeups.wake()
        wake_registrar()
        wake_publisher()
        return
    if readers.steps:
        wakeups.wake_steps(readers.steps)
    if readers.has_publisher:
        wake_publisher()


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
