"""The boot story: every step of a node, in the order in which the agent runs them.

Each cycle begins again at the top. A step runs once all those that it `requires` are done, and they
have to stand above it. docs/how-it-works.md says in a line what each of them makes true.
"""

from nodeagent.converge.plan import Step
from nodeagent.steps import (
    access,
    consul,
    dns,
    engine,
    guard,
    identity,
    kernel,
    labels,
    members,
    ports,
    quorum,
    restart,
    secrets,
    services,
    swarm,
)
from nodeagent.steps.adoption import deferred
from nodeagent.steps.classic import port, signing
from nodeagent.steps.drain import step as drain
from nodeagent.steps.packages import after_packages
from nodeagent.steps.room import step as room
from nodeagent.steps.updates import step as updates

STEPS: tuple[Step, ...] = (
    identity.STEP,
    deferred(kernel.STEP),
    secrets.STEP,
    deferred(dns.STEP),
    consul.STEP,
    port.STEP,
    after_packages(deferred(engine.STEP, engine.as_found)),
    quorum.STEP,
    deferred(guard.STEP, guard.as_found),
    after_packages(ports.STEP),
    access.STEP,
    signing.STEP,
    swarm.STEP,
    services.STEP,
    members.STEP,
    labels.STEP,
    drain.STEP,
    deferred(restart.STEP),
    after_packages(updates.STEP),
    room.STEP,
)
