"""Prepares a machine to become an image from which nodes are cloned (`nodeagent bake`).

It gets what every node of a cluster needs, so that a clone's first boot downloads nothing and
restarts nothing. `seal_image.py` then removes what is specific to this machine.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.converge.changes import DaemonReload, RemoveTree, WriteFile
from nodeagent.agent.converge.cycle import Apply, apply_change, run_cycle
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, done
from nodeagent.agent.steps.classic import swarm_containers
from nodeagent.agent.steps.consul import install_consul, unit_or_container
from nodeagent.agent.steps.consul import run_consul as consul
from nodeagent.agent.steps.consul.consul_state import ConsulState
from nodeagent.agent.steps.engine import apply_options as engine
from nodeagent.agent.steps.node import enable_memory_cgroup
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.shared import baked_settings
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import NodeSpec, for_role

BAKE_TIMEOUT_S = 300.0  # how long `bake` retries failures and waits for the Engines
RETRY_S = 0.5


def bake(cluster: Cluster, host: Host, apply: Apply = apply_change) -> None:
    """Prepare on this machine what the cluster's nodes have in common.

    That is Consul's image or program, the Engine's options, and the kernel's command line. For a
    classic Swarm it is the Swarm's image, too; its Engine options name the node, so they are left
    to the clones.

    Raises RefusedError when an operator must act, and HostError after `BAKE_TIMEOUT_S`.
    """
    written = for_role(cluster, "worker")  # a spec needs a role, and a cluster file has none
    # An image has no address of its own.
    resolved = NodeSpec(unit_or_container.resolve_runtime(written, host))
    swarm_mode = native_or_classic.decide(resolved, host)
    steps: tuple[AnyStep, ...] = _BAKE_STEPS
    if swarm_mode.is_classic:
        steps = (*_BAKE_STEPS, _CLASSIC_SWARM_STEP)
    node = replace(
        resolved,
        address=_any_address(host),
        swarm=replace(cluster.swarm, mode="native"),  # whose options name no node
        kernel=replace(cluster.kernel, reboot="never"),  # the clones' first boot is the reboot
    )

    for _ in polling.attempts(host.clock, interval_s=RETRY_S, timeout_s=BAKE_TIMEOUT_S):
        cycle = run_cycle(node, host, steps, lambda _result: None, apply)
        if cycle.is_ready:
            break
        if cycle.is_blocked:
            raise RefusedError(cycle.message)
    else:
        raise HostError("bake", "this machine", cycle.message)
    if node.consul.runtime != "unit":  # else clones give the archive to further machines
        apply(RemoveTree(paths.IMAGES), host)  # the archives have been loaded or unpacked
    drop_in = unit_or_container.drop_in_change(node, host)
    if drop_in is not None:
        apply(drop_in, host)
        apply(DaemonReload(), host)
    record = baked_settings.dump(cluster)
    if host.files.read(paths.BAKED) != record:
        apply(WriteFile(paths.BAKED, record, 0o600), host)


def _any_address(host: Host) -> str:
    """Return an address of this machine: the steps ask for one, and any will do."""
    for interface in host.network.interfaces():
        address = interface.address.partition("/")[0]
        if not address.startswith("127."):
            return address
    raise RefusedError("this machine has no IPv4 address but the loopback's: connect it first")


def _diff_consul_program(spec: NodeSpec, state: ConsulState) -> Plan:
    # Load the image into the System Engine only if Consul is going to run there.
    unfinished = install_consul.install_image_or_binary(
        spec, replace(state, stays_in_system_engine=True)
    )
    return unfinished or done("Consul can be started")


def _diff_classic_swarm_image(spec: NodeSpec, state: swarm_containers.MembershipState) -> Plan:
    unfinished = swarm_containers.ensure_containers(spec, state, ())
    return unfinished or done("a classic Swarm can be started")


# A node's steps, as far as they can run without a cluster.
_BAKE_STEPS = (
    replace(enable_memory_cgroup.STEP, requires=()),
    Step("consul", requires=(), observe=consul.observe, diff=_diff_consul_program),
    replace(engine.STEP, requires=()),
)
_CLASSIC_SWARM_STEP = Step(
    "swarm", requires=(), observe=swarm_containers.observe_image, diff=_diff_classic_swarm_image
)
