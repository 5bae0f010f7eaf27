"""Starts the agent: the loop (loop.py), and all background work besides its steps.

That work is the boot timeline, the self-test, configuration snapshots, backups, the artifact
server, the diagnosis of a stuck node, the sockets that other commands query, and the registration
of containers in Consul.
"""

from __future__ import annotations

import contextlib
import gc
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

from nodeagent.agent import step_states, timeline, wakeups
from nodeagent.agent.artifact_server import ArtifactServer, make_file_server
from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.cluster_backups.schedule import BackupTimer
from nodeagent.agent.features.drain.shutdown import ShutdownDrain
from nodeagent.agent.features.heartbeat import HeartbeatTimer
from nodeagent.agent.features.images.schedule import ImagesTimer
from nodeagent.agent.features.listeners.report import ListenerReporter
from nodeagent.agent.features.listeners.thread import ListenersThread
from nodeagent.agent.features.overlay_fdb import FdbRepairTimer
from nodeagent.agent.features.ports import PortKnocker
from nodeagent.agent.features.self_test import SelfTestTimer
from nodeagent.agent.features.service_failures.thread import FailuresThread
from nodeagent.agent.features.services.external_dns import DnsForwarder, ExternalDns
from nodeagent.agent.features.services.ingress import IngressPublisher
from nodeagent.agent.features.services.registration import Registrar
from nodeagent.agent.features.volumes.schedule import VolumesTimer
from nodeagent.agent.loop import Loop, find_cause_when_stuck
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.machine import local_host
from nodeagent.machine.consul.responses import dns_endpoint
from nodeagent.machine.docker.watcher import ContainerWatcher, healthy_container_ids
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Files, Host
from nodeagent.machine.provider import TerminationNoticePoller
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec, Spec

# The longest delay before the background threads start. It leaves the CPU to a booting node.
HEAD_START_S = 5.0

# Baseline snapshots: see `BaselineTimer`.
READY_S = 120.0  # how long the node has to be ready before a snapshot is taken
MIN_INTERVAL_S = 300.0
MAX_INTERVAL_S = 3600.0  # a snapshot takes 0.2 s of CPU time
#: Files in which the agent can see a change itself. Containers that start or stop change the
#: mounts.
WATCHED_FILES = (Path("/proc/self/mountinfo"), Path("/proc/net/route"))
RECORD_BASELINE = StartTransientUnit(
    paths.BASELINE_UNIT,
    "record a snapshot of this node's configuration",
    (str(paths.LAUNCHER), "record-baseline"),
    ("RuntimeMaxSec=120", "LogLevelMax=notice", "Nice=10"),
)


class BaselineTimer:
    """Starts a snapshot every hour while the node is ready, or sooner if a watched file changes.

    The job records this node's baseline (diagnose/baseline/). It is a separate process because the
    agent's sandbox cannot read the firewall, and to keep the agent's memory use low.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._job = BackgroundJob(host, RECORD_BASELINE, MIN_INTERVAL_S)
        self._ready_since: float | None = None  # by the monotonic clock
        self._files_hash = 0  # at the last start

    def after_round(self, _spec: NodeSpec, cycle: Cycle) -> None:
        now = self._host.clock.monotonic()
        if not cycle.is_ready:
            self._ready_since = None
            return
        if self._ready_since is None:
            self._ready_since = now
        if now - self._ready_since < READY_S or not self._job.may_start:
            return
        files_hash = hash(tuple(map(self._host.files.read, WATCHED_FILES)))
        is_due = files_hash != self._files_hash or self._job.since_start_s >= MAX_INTERVAL_S
        if is_due and self._job.start():
            self._files_hash = files_hash


def run(loop: Loop, node_spec: Spec) -> None:
    """Run the agent until the process ends; raises HostError if another agent is running."""
    loop.diagnose = find_cause_when_stuck
    host = loop.host
    with host.files.try_lock(paths.AGENT_LOCK) as is_ours:
        if not is_ours:
            raise HostError("run alongside", "another nodeagent", f"it holds {paths.AGENT_LOCK}")
        keys = KvKeys(node_spec.key_prefix)
        timeline_key = keys.timeline(host.network.hostname())
        loop.timeline = timeline.Timeline(host, timeline_key)
        artifacts = ArtifactServer(host.files, make_file_server)
        artifacts.before_first_round(node_spec, host)
        port_knocker = PortKnocker(host)
        port_knocker.update_targets(node_spec)  # the first round needs the servers already
        failures = FailuresThread(local_host.local_host())
        listeners = ListenersThread(ListenerReporter(local_host.local_host()))
        registrar, publisher = _make_service_discovery(loop.wakeups.wake, failures.on_swarm_event)
        shutdown_drain = ShutdownDrain(local_host.local_host(), TerminationNoticePoller().poll)
        never = threading.Event()  # nothing sets it: the threads end with the process

        def on_reports() -> None:
            failures.on_consul_event()
            listeners.on_consul_event()

        def start_background_threads() -> None:
            for each in (registrar, publisher, failures, listeners, shutdown_drain):
                threading.Thread(target=each.run, args=(never,), daemon=True).start()
            wakeups.watch(
                host,
                node_spec,
                never,
                loop.wakeups,
                wake_registrar=registrar.request_resync,
                wake_publisher=on_reports,
            )

        dns_server = ExternalDns(host.files, partial(_make_dns_relay, host.files))
        loop.before_ready = shutdown_drain.ensure_unit
        loop.after_round = (
            artifacts.after_round,
            port_knocker.after_round,
            registrar.after_round,
            publisher.after_round,
            failures.after_round,
            listeners.after_round,
            shutdown_drain.after_round,
            dns_server.after_round,
            ImagesTimer(host).after_round,
            SelfTestTimer(host).after_round,
            FdbRepairTimer(host).after_round,
            BaselineTimer(host).after_round,
            BackupTimer(host).after_round,
            VolumesTimer(host).after_round,
            HeartbeatTimer(host).after_round,
        )
        with contextlib.suppress(HostError):  # the disk is full: commands then observe the node
            threads.serve_socket(paths.STEPS_SOCKET, step_states.observe_step_states)
            threads.serve_socket(paths.PLAN_SOCKET, step_states.report_plans)
        gc.collect()
        gc.freeze()  # later collections skip the imported objects, too
        gc.enable()
        loop.run(until=_start_when_ready(start_background_threads))


def _make_service_discovery(
    wake: Callable[[], None], wake_failures: Callable[[], None]
) -> tuple[Registrar, IngressPublisher]:
    """Return the registrar of this node's containers, and the publisher of ingress services.

    Each has its own connections, because they run in background threads.
    """
    host = local_host.local_host()

    def query_healthy() -> frozenset[str] | None:
        try:
            is_up = host.systemd.unit(paths.ENGINE_UNIT).is_active
        except HostError:
            is_up = False
        return healthy_container_ids() if is_up else None

    containers = ContainerWatcher(partial(swarm_mode.data_root, host), query_healthy)
    return Registrar(host, containers), IngressPublisher(
        local_host.local_host(), containers, wake, wake_failures
    )


def _make_dns_relay(files: Files) -> DnsForwarder:
    """Return the relay that forwards DNS queries from outside the cluster to Consul."""
    from nodeagent.machine.network.dns_relay import DnsRelay

    def consul_dns_endpoint() -> tuple[str, int]:
        return dns_endpoint(json_text.parse(files.read(paths.CONSUL_CONFIG) or "{}"))

    return DnsRelay(consul_dns_endpoint)


def _start_when_ready(begin: Callable[[], None]) -> Callable[[Cycle], bool]:
    """Call `begin` in a thread once the node is ready or blocked, or after HEAD_START_S.

    Returns the loop's `until`, which observes the cycles and never ends the loop.
    """
    is_ready_or_blocked = threading.Event()

    def wait_and_begin() -> None:
        is_ready_or_blocked.wait(HEAD_START_S)
        begin()

    def check_cycle(cycle: Cycle) -> bool:
        if cycle.is_final:
            is_ready_or_blocked.set()
        return False

    threading.Thread(target=wait_and_begin, daemon=True).start()
    return check_cycle
