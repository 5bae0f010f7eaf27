"""Assembles the agent: the loop (main_loop.py), and all that it does other than its steps.

That is the boot's timeline, configuration snapshots, backups, the artifact server, the diagnosis of
a stuck node, answers to other commands, and the containers' services in Consul.
"""

from __future__ import annotations

import contextlib
import gc
import threading
from collections.abc import Callable
from functools import partial

from nodeagent.agent import (
    answer_plan_and_diagnose,
    baseline_timer,
    diagnose_when_stuck,
    serve_program_and_images,
)
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.backups.schedule_and_retry import BackupTimer
from nodeagent.agent.features.drain import on_shutdown_or_termination
from nodeagent.agent.features.overlay_fdb.start_on_affected_engines import FdbRepairTimer
from nodeagent.agent.features.ports.send_knocks import PortKnocker
from nodeagent.agent.features.service_failures.polling_thread import FailuresThread
from nodeagent.agent.features.services import external_dns
from nodeagent.agent.features.services.external_dns import Relay
from nodeagent.agent.features.services.publish_ingress_list import IngressPublisher
from nodeagent.agent.features.services.register_containers import Registrar
from nodeagent.agent.features.volumes.schedule_and_priority import VolumesTimer
from nodeagent.agent.main_loop import Loop
from nodeagent.agent.reporting import record_timeline
from nodeagent.agent.serve_program_and_images import FileListener
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.agent.wakeups import watchers
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.machine import local_host
from nodeagent.machine.consul.responses import dns_endpoint
from nodeagent.machine.docker.watcher import ContainerWatcher, healthy_container_ids
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Files
from nodeagent.machine.provider import TerminationNoticePoller
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import Spec

# The background threads start this late at most, to leave the processor to a node that is booting.
HEAD_START_S = 5.0


def run(loop: Loop, node_spec: Spec) -> None:
    """Run the loop and all else until the process ends; raises HostError if another agent runs."""
    loop.diagnose = diagnose_when_stuck.find_cause
    host = loop.host
    with host.files.try_lock(paths.AGENT_LOCK) as is_ours:
        if not is_ours:
            raise HostError("run alongside", "another nodeagent", f"it holds {paths.AGENT_LOCK}")
        keys = KvKeys(node_spec.key_prefix)
        timeline_key = keys.timeline(host.network.hostname())
        loop.timeline = record_timeline.Timeline(host, timeline_key)
        artifacts = serve_program_and_images.ArtifactServer(host.files, _make_file_server)
        artifacts.before_first_round(node_spec, host)
        port_knocker = PortKnocker(host)
        port_knocker.update_targets(node_spec)  # the first round needs the servers already
        failures = FailuresThread(local_host.local_host())
        registrar, publisher = _make_service_discovery(loop.wakeups.wake, failures.on_swarm_event)
        shutdown_drain = on_shutdown_or_termination.ShutdownDrain(
            local_host.local_host(), TerminationNoticePoller().poll
        )
        never = threading.Event()  # nothing sets it: the threads end with the process

        def start_background_threads() -> None:
            for run_one in (registrar.run, publisher.run, failures.run, shutdown_drain.run):
                threading.Thread(target=run_one, args=(never,), daemon=True).start()
            watchers.watch(
                host,
                node_spec,
                never,
                loop.wakeups,
                wake_registrar=registrar.request_resync,
                wake_publisher=failures.on_consul_event,
            )

        dns_server = external_dns.ExternalDns(host.files, partial(_make_dns_relay, host.files))
        loop.after_round = (
            artifacts.after_round,
            port_knocker.after_round,
            registrar.after_round,
            publisher.after_round,
            failures.after_round,
            shutdown_drain.after_round,
            dns_server.after_round,
            FdbRepairTimer(host).after_round,
            baseline_timer.BaselineTimer(host).after_round,
            BackupTimer(host).after_round,
            VolumesTimer(host).after_round,
        )
        with contextlib.suppress(HostError):  # the disk is full: commands then observe the node
            threads.serve_socket(paths.STEPS_SOCKET, answer_plan_and_diagnose.observe_step_states)
            threads.serve_socket(paths.PLAN_SOCKET, answer_plan_and_diagnose.report_plans)
        gc.freeze()  # later collections skip the imported objects, too
        gc.enable()
        loop.run(until=_start_when_ready(start_background_threads))


def _make_file_server() -> FileListener:
    """Return the HTTP server of agent/serve_program_and_images.py."""
    from nodeagent.machine.network.file_server import FileServer

    return FileServer(partial(serve_program_and_images.artifact_paths, LocalFiles()))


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

    containers = ContainerWatcher(partial(native_or_classic.data_root, host), query_healthy)
    return Registrar(host, containers), IngressPublisher(
        local_host.local_host(), containers, wake, wake_failures
    )


def _make_dns_relay(files: Files) -> Relay:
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
