"""Wakes the agent's loop between its regular rounds, and decides how soon and for which steps.

Threads watch for events. A changed key in Consul affects only some steps, which are passed to the
loop in `Wakeups`. `RateLimit` keeps a burst of events from becoming a burst of rounds.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.images.records import directories_key, images_key
from nodeagent.agent.features.volumes.location import disks
from nodeagent.agent.steps import quorum, swarm_mode
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Callback
from nodeagent.machine.protocols import Clock, Files, Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import Spec

# A new worker has to be admitted, and to get through the firewall for the cluster's own ports.
STEPS_FOR_TOKEN_REQUEST = frozenset({"ports", "access"})
# A node publishes its timeline once it is ready, and nothing else announces that it has joined or
# has rebooted. These steps of a server depend on which nodes there are.
STEPS_FOR_READY_NODE = frozenset(
    {"quorum", "ports", "access", "swarm", "members", "labels", "locations", "drain", "updates"}
)
# A new peer has to get through the firewall, and without a tunnel its rule has to go.
STEPS_FOR_TUNNELS = frozenset({"ports", "encryption"})
# A disposable node is removed sooner after a drain for its shutdown, and an update waits for a
# drain. A node's report on its volumes must not be outdated when it stops a drain.
STEPS_FOR_DRAIN = frozenset({"members", "locations", "drain", "updates"})
STEPS_FOR_RESTART_LOCK = frozenset({"restart", "updates"})
# A command that releases its lock may have changed the services, or left a job.
STEPS_FOR_DATA_LOCK = frozenset({"images", "jobs", "locations", *STEPS_FOR_RESTART_LOCK})

# See `RateLimit`.
BURST_S = 20.0
IDLE_FACTOR = 3


@frozen_dataclass
class Readers:
    """The parts of the agent that depend on some keys."""

    steps: frozenset[str] = frozenset()  # by name
    has_publisher: bool = False  # the threads of the features service_failures and listeners


class Wakeups:
    """Collects the wake-up requests of other threads until the loop takes them. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._steps: set[str] = set()
        self._needs_all_steps = False

    def wake(self) -> None:
        """Request a full round."""
        with self._lock:
            self._needs_all_steps = True
            self._clock.wake()

    def wake_steps(self, names: Iterable[str]) -> None:
        """Request a round in which at least these steps run."""
        with self._lock:
            self._steps.update(names)
            self._clock.wake()

    def take_steps(self) -> frozenset[str] | None:
        """Return the steps that were requested since the last call; None stands for all."""
        with self._lock:
            steps = None if self._needs_all_steps else frozenset(self._steps)
            self._steps.clear()
            self._needs_all_steps = False
        return steps or None


@dataclass
class RateLimit:
    """A budget for the time of rounds that events cause. Times are by the monotonic clock.

    This works like a token bucket. Most changes to the cluster's keys in Consul wake all servers,
    and root on a worker can change that worker's keys endlessly. So events are handled at once only
    for a limited time: after BURST_S of rounds, the agent idles IDLE_FACTOR times as long as they
    take. The machine has other work to do, and an operator's command needs a gap between two
    rounds.
    """

    _budget_s: float = BURST_S  # how long rounds may still run without a delay between them
    _updated_at: float = 0.0

    def record_round(self, began: float, ended: float) -> None:
        """Charge a round to the budget.

        The debt is never more than the last round, so that a node that leaves after many rounds
        does not have to wait long.
        """
        self._refill(began)
        self._budget_s = max(self._budget_s, 0.0) - (ended - began)
        self._updated_at = ended

    def delay_s(self, now: float) -> float:
        """Return how long an event has to wait now."""
        self._refill(now)
        return max(0.0, -self._budget_s) * IDLE_FACTOR

    def _refill(self, now: float) -> None:
        refill_s = (now - self._updated_at) / IDLE_FACTOR
        self._budget_s = min(self._budget_s + refill_s, BURST_S)
        self._updated_at = now


# -- Event watchers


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
    the cluster's keys in Consul have changed, a classic Swarm has another leader, a disk is mounted
    or unmounted, or a new machine's packages are installed. The registrar and the publisher are
    woken for keys that they may depend on, and at the end of an outage of Consul. The watches of
    Consul and of the rules also wake the loop when they begin, which covers all earlier events.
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
        with contextlib.suppress(HostError):  # dockerd cannot be read: rely on the regular rounds
            is_classic = swarm_mode.decide(spec, host).is_classic
        if is_classic:
            host.consul.watch(classic_swarm.LEADER_KEY, lambda _changed_keys: wake(), stop)

    def on_containers() -> None:
        host.system_engine.watch(wake, stop)

    def on_rules() -> None:
        host.network.watch_rules(wake, stop)

    def on_packages() -> None:
        host.files.watch_lock(paths.PACKAGES_PENDING, wake)

    def on_mounts() -> None:
        host.files.watch_mounts(_DiskWatch(host.files, wakeups).on_change, stop)

    threads = []
    watchers = (on_engine, on_consul, on_primary, on_containers, on_rules, on_packages, on_mounts)
    for watcher in watchers:
        thread = threading.Thread(target=watcher, name=watcher.__name__, daemon=True)
        thread.start()
        threads.append(thread)
    return tuple(threads)


@dataclass
class _DiskWatch:
    """Wakes the step that guards the directories, if this node has any on a disk of their own."""

    files: Files
    wakeups: Wakeups
    mounted: frozenset[tuple[str, str]] = frozenset()

    def on_change(self) -> None:
        with contextlib.suppress(HostError):
            if self.files.names(paths.DIRECTORY_DISKS):
                before, self.mounted = self.mounted, disks.mounted_disks(self.files)
                if self.mounted != before:
                    self.wakeups.wake_steps(["locations"])


def _wake_readers(
    keys: KvKeys,
    wakeups: Wakeups,
    wake_registrar: Callback,
    wake_publisher: Callback,
    changed_keys: frozenset[str] | None,
) -> None:
    """Wake the steps and threads that depend on these keys; all of them if the keys are unknown."""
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


# -- Keys and their readers


def find_readers(keys: KvKeys, changed_keys: Iterable[str]) -> Readers | None:
    """Return the steps and threads that depend on these keys; None if anything might.

    A key that is not listed here causes a full round, and makes the background threads read Consul
    again. So a new key needs no entry, and an entry only saves work.
    """
    steps: set[str] = set()
    has_publisher = False
    for key in changed_keys:
        if key in _publisher_keys(keys, key):
            has_publisher = True
        elif own_steps := _steps_for(keys, key):
            steps |= own_steps
        elif key not in _diagnose_keys(keys, keys.node_of(key)):
            return None
    return Readers(frozenset(steps), has_publisher)


def _steps_for(keys: KvKeys, key: str) -> frozenset[str]:
    if key.startswith(keys.data_locks):
        return STEPS_FOR_DATA_LOCK
    node = keys.node_of(key)
    if key.startswith(keys.directory_checks(node)):
        return frozenset({"locations"})
    steps_by_key = {
        keys.first_token_request(node): STEPS_FOR_TOKEN_REQUEST,
        keys.timeline(node): STEPS_FOR_READY_NODE,
        keys.local_volumes(node): STEPS_FOR_READY_NODE,
        keys.node_volumes(node): frozenset({"volumes"}),
        keys.volume_grant(node): frozenset({"volumes"}),
        keys.volumes_news: frozenset({"volumes"}),
        keys.unidentified_volumes: frozenset({"locations"}),
        keys.directories_news: frozenset({"locations"}),
        keys.recorded_directories(node): frozenset({"locations"}),
        images_key(keys): frozenset({"images"}),
        directories_key(keys): frozenset({"images"}),
        keys.drain_request(node): STEPS_FOR_DRAIN,
        keys.drain_status(node): STEPS_FOR_DRAIN,
        keys.restart_lock: STEPS_FOR_RESTART_LOCK,
        keys.tunnels: STEPS_FOR_TUNNELS,
        keys.tunnel_report(node): STEPS_FOR_TUNNELS,
    }
    return steps_by_key.get(key, frozenset())


def _publisher_keys(keys: KvKeys, key: str) -> tuple[str, ...]:
    """Return the keys about failing services, for the node that `key` may refer to."""
    asked_node = key.removesuffix("/asked").rpartition("/")[2]
    reports = (keys.task_reports(keys.node_of(key)), keys.listeners(keys.node_of(key)))
    return (keys.service_failures, *reports, keys.diagnosis_request(asked_node))


def _diagnose_keys(keys: KvKeys, node: str) -> tuple[str, ...]:
    """Return the keys that are written for `diagnose`, on which no step depends."""
    peer_digests = (keys.peer_digest("server"), keys.peer_digest("worker"))
    own_keys = (keys.changes(node), keys.offered_digest(node), keys.diagnosis(node))
    return (*own_keys, *peer_digests, keys.drained_nodes, keys.served, keys.silent_services)
