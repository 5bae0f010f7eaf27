"""Every step of a node, in the order in which the agent runs them.

Each cycle begins at the top. A step runs once all steps that it `requires` are done, which have to
be listed above it. docs/how-it-works.md describes in one line what each step ensures.
"""

from nodeagent.agent.classic import port, signing
from nodeagent.agent.converge.plan import AnyStep
from nodeagent.agent.features import encryption, jobs, ports, room, self_test
from nodeagent.agent.features.drain import drain
from nodeagent.agent.features.images import images
from nodeagent.agent.features.updates import updates
from nodeagent.agent.features.volumes import volumes
from nodeagent.agent.features.volumes.location import locations
from nodeagent.agent.features.volumes.transfer import awaited
from nodeagent.agent.steps import (
    access,
    consul,
    dns,
    engine,
    guard,
    identity,
    kernel,
    labels,
    members,
    names,
    quorum,
    restart,
    secrets,
    services,
    swarm,
)
from nodeagent.agent.steps.deferred import after_packages, defer_while_as_found
from nodeagent.agent.steps.disruption import guarded

_LATER_STEPS: tuple[AnyStep, ...] = (
    defer_while_as_found(kernel.STEP),
    secrets.STEP,
    defer_while_as_found(dns.STEP),
    consul.STEP,
    port.STEP,
    after_packages(defer_while_as_found(engine.STEP, engine.diff_as_found)),
    quorum.STEP,
    defer_while_as_found(guard.STEP, guard.diff_as_found),
    after_packages(ports.STEP),
    access.STEP,
    signing.STEP,
    encryption.STEP,
    awaited.STEP,
    images.STEP,
    swarm.STEP,
    services.STEP,
    jobs.STEP,
    members.STEP,
    labels.STEP,
    volumes.STEP,
    locations.STEP,
    drain.STEP,
    defer_while_as_found(restart.STEP, restart.release_lock),
    after_packages(updates.STEP),
    room.STEP,
    self_test.STEP,
    names.STEP,  # last, so that a lookup that times out delays no other step
)
# `identity` is not guarded: it only stops daemons that run on the wrong state, which must not wait.
STEPS: tuple[AnyStep, ...] = (identity.STEP, *map(guarded, _LATER_STEPS))
