"""Every step of a node, in the order in which the agent runs them.

Each cycle begins at the top. A step runs once all steps that it `requires` are done, and those have
to be listed above it. docs/how-it-works.md says in one line what each step ensures.
"""

from nodeagent.agent.converge.plan import AnyStep
from nodeagent.agent.features.disk import remove_old_images
from nodeagent.agent.features.drain import coordinate_drains as drain
from nodeagent.agent.features.encryption import step as encryption
from nodeagent.agent.features.ports import step as ports
from nodeagent.agent.features.updates import step as updates
from nodeagent.agent.features.volumes import awaited
from nodeagent.agent.features.volumes import step as volumes
from nodeagent.agent.steps.classic import engine_tls_port, signing_requests
from nodeagent.agent.steps.consul import quorum, register_node_services
from nodeagent.agent.steps.consul import run_consul as consul
from nodeagent.agent.steps.disruption.postpone_disruptions import guarded
from nodeagent.agent.steps.engine import apply_options as engine
from nodeagent.agent.steps.engine import rolling_restart
from nodeagent.agent.steps.members import manage_members, node_labels
from nodeagent.agent.steps.node import (
    dns,
    enable_memory_cgroup,
    first_name_lookup,
    identity,
    metadata_block,
)
from nodeagent.agent.steps.node.adopted_engine import defer_while_as_found
from nodeagent.agent.steps.node.wait_for_packages import after_packages
from nodeagent.agent.steps.secrets import admit_workers, secret_files
from nodeagent.agent.steps.swarm import record_swarm_kind as swarm

_LATER_STEPS: tuple[AnyStep, ...] = (
    defer_while_as_found(enable_memory_cgroup.STEP),
    secret_files.STEP,
    defer_while_as_found(dns.STEP),
    consul.STEP,
    engine_tls_port.STEP,
    after_packages(defer_while_as_found(engine.STEP, engine.diff_as_found)),
    quorum.STEP,
    defer_while_as_found(metadata_block.STEP, metadata_block.diff_as_found),
    after_packages(ports.STEP),
    admit_workers.STEP,
    signing_requests.STEP,
    encryption.STEP,
    awaited.STEP,
    swarm.STEP,
    register_node_services.STEP,
    manage_members.STEP,
    node_labels.STEP,
    volumes.STEP,
    drain.STEP,
    defer_while_as_found(rolling_restart.STEP),
    after_packages(updates.STEP),
    remove_old_images.STEP,
    first_name_lookup.STEP,  # last, so that a lookup that times out delays no other step
)
# `identity` stops only daemons that run on the wrong state, and that must not wait for anything.
STEPS: tuple[AnyStep, ...] = (identity.STEP, *map(guarded, _LATER_STEPS))
