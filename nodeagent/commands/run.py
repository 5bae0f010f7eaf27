"""The verb `run`: the agent itself, as its systemd unit starts it.

This file puts the agent together: the loop (`agent/main_loop.py`), and what goes on beside its steps:
the boot's timeline, pictures, backups, files for new machines, the causes of trouble, answers to
other commands, and the containers' services in Consul.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import threading
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.commands.arguments import add_spec_option, add_verb
from nodeagent.commands.common import is_final, look_at_steps, make_loop, need_root, need_spec_file
from nodeagent.commands.diagnose import cause_of_trouble
from nodeagent.commands.plan import look_ahead
from nodeagent.errors import Exit, HostError, SpecError
from nodeagent.machine import json_text

if TYPE_CHECKING:
    from nodeagent.agent.artifact_server import Listens
    from nodeagent.converge.cycle import Cycle
    from nodeagent.features.services.external_dns import Relay
    from nodeagent.features.services.ingress_services import Publisher
    from nodeagent.features.services.registrar import Registrar
    from nodeagent.machine.protocols import Files
    from nodeagent.spec.spec import Spec

# For so long at most, the way to a ready node has the processor to itself.
HEAD_START_S = 5.0


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "run",
        run,
        example="systemctl start nodeagent",
    )
    add_spec_option(parser)


def file_server() -> Listens:
    """Return what gives files to new machines; see agent/artifact_server.py."""
    from nodeagent.agent import artifact_server
    from nodeagent.machine.adapters.file_server import FileServer
    from nodeagent.machine.adapters.files import LocalFiles

    return FileServer(partial(artifact_server.places, LocalFiles()))


def _discovery(wake: Callable[[], None]) -> tuple[Registrar, Publisher]:
    """Return what keeps this node's containers in Consul, and what the Swarm publishes.

    Both have connections of their own, for they go on beside the loop.
    """
    from nodeagent.features.services.ingress_services import Publisher
    from nodeagent.features.services.registrar import Registrar
    from nodeagent.machine.adapters.container_watcher import EngineFiles, healthy_containers
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.steps.swarm import mode

    host = local_host()

    def ask_healthy() -> frozenset[str] | None:
        try:
            is_up = host.systemd.unit(paths.ENGINE_UNIT).is_active
        except HostError:
            is_up = False
        return healthy_containers() if is_up else None

    containers = EngineFiles(partial(mode.data_root, host), ask_healthy)
    return Registrar(host, containers), Publisher(local_host(), containers, wake)


def _dns_relay(files: Files) -> Relay:
    """Return what answers machines outside the cluster, from Consul wherever that listens."""
    from nodeagent.machine.adapters.dns_relay import DnsRelay
    from nodeagent.machine.consul_api import dns_place

    def consul() -> tuple[str, int]:
        return dns_place(json_text.parse(files.read(paths.CONSUL_CONFIG) or "{}"))

    return DnsRelay(consul)


def _once_ready(begin: Callable[[], None]) -> Callable[[Cycle], bool]:
    """Call `begin` once the node is ready, or after HEAD_START_S; return the loop's `until`."""
    is_over = threading.Event()

    def wait_and_begin() -> None:
        is_over.wait(HEAD_START_S)
        begin()

    def note_and_go_on(cycle: Cycle) -> bool:
        if is_final(cycle):
            is_over.set()
        return False

    threading.Thread(target=wait_and_begin, daemon=True).start()
    return note_and_go_on


def _load_spec(arguments: argparse.Namespace) -> Spec:
    """Return the spec; systemd is told of a SpecError, too."""
    from nodeagent.spec import spec

    need_spec_file(arguments)
    try:
        return spec.load(arguments.spec, spec.Spec)
    except SpecError as error:
        from nodeagent.machine.adapters.local_host import local_host

        local_host().systemd.notify(STATUS=f"blocked: {error.message}")
        raise


def run(arguments: argparse.Namespace) -> int:
    """Run the agent until systemd ends it.

    Raises HostError when another agent runs here, and SpecError when the spec is wrong: the unit
    then stays failed (RestartPreventExitStatus=), for only an edit helps.
    """
    need_root("run")
    gc.disable()  # what is imported stays, and to search it for garbage takes a tenth of the time
    from nodeagent.machine.adapters import prefetch

    node_spec = _load_spec(arguments)  # first: an image boots without one, beside cloud-init
    prefetch.ask()
    from nodeagent.agent import artifact_server, baseline_timer, timeline, watchers
    from nodeagent.features.backups.timer import BackupTimer
    from nodeagent.features.drain import on_shutdown
    from nodeagent.features.overlay_fdb.timer import FdbRepairTimer
    from nodeagent.features.ports.knocking import PortKnocks
    from nodeagent.features.services import external_dns
    from nodeagent.machine.adapters import steps_socket
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.adapters.termination_notices import Notices
    from nodeagent.steps.records.kv_keys import Keys

    loop = make_loop(arguments)
    loop.diagnose = cause_of_trouble
    host = loop.host
    with host.files.try_lock(paths.ALIVE) as is_ours:
        if not is_ours:
            raise HostError("run beside", "another nodeagent", f"it holds {paths.ALIVE}")
        keys = Keys(node_spec.key_prefix)
        timeline_key = keys.timeline(host.network.hostname())
        loop.timeline = timeline.Timeline(host, timeline_key)
        files_for_others = artifact_server.ArtifactServer(host.files, file_server)
        port_knocks = PortKnocks(host)
        port_knocks.follow(node_spec)  # the first round needs the servers already
        registrar, publisher = _discovery(host.clock.wake)
        going_down = on_shutdown.ShutdownDrain(local_host(), Notices().ask)
        never = threading.Event()  # nothing sets it: the threads end with the process

        def run_beside() -> None:
            for run_one in (registrar.run, publisher.run, going_down.run):
                threading.Thread(target=run_one, args=(never,), daemon=True).start()
            watchers.watch(host, node_spec, never, registrar.look_again)
            host.clock.wake()  # nobody has watched until now

        dns_for_others = external_dns.ExternalDns(host.files, partial(_dns_relay, host.files))
        loop.after_round = (
            lambda _spec, _cycle: files_for_others.settle(),
            lambda spec, _cycle: port_knocks.follow(spec),
            lambda spec, _cycle: registrar.follow(spec),
            lambda spec, _cycle: publisher.follow(spec),
            lambda spec, _cycle: going_down.follow(spec),
            lambda spec, _cycle: dns_for_others.follow(spec),
            FdbRepairTimer(host).after_round,
            baseline_timer.BaselineTimer(host).after_round,
            BackupTimer(host).after_round,
        )
        with contextlib.suppress(HostError):  # its disk is full: the commands look for themselves
            steps_socket.serve(paths.STEPS_SOCKET, look_at_steps)
            steps_socket.serve(paths.PLAN_SOCKET, look_ahead)
        gc.enable()
        loop.run(until=_once_ready(run_beside))
    return Exit.OK
