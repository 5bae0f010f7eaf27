"""Chooses what runs a node's Consul where the spec says `consul.runtime: container`.

A classic Swarm has containers of its own, and therefore an Engine for them, the System Engine,
which also runs Consul. On other nodes systemd runs the binary from the image, which saves a second
Docker daemon.

A Consul that already runs in the System Engine is not restarted for this, because a server may be
the cluster's leader: it moves to systemd at the machine's next boot. An older nodeagent can run
Consul only in the System Engine. When it starts that, `DROP_IN` stops Consul's own unit.
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import WriteFile
from nodeagent.agent.converge.consul_binary_changes import needs_its_image
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec

# It also loads the image's archive, which is named by its digest, so that a downgrade needs no
# registry.
DROP_IN = f"""\
# Written by nodeagent, which runs Consul under systemd here. Whoever starts the System
# Engine, as older releases do, has Consul run in it until the next boot.
[Service]
ExecStartPre=-sh -c 'systemctl disable --now {paths.CONSUL_UNIT}; touch {paths.CONSUL_IN_ENGINE}'
ExecStartPost=-find {paths.IMAGES} -type f ! -name *.* -exec \\
    docker --host=unix://{paths.SYSTEM_ENGINE_SOCKET} load --input {{}} \\;
"""


def resolve_runtime(spec: Spec, host: Host) -> Spec:
    """Return the spec with the runtime `unit` if systemd is to run the image's binary."""
    if spec.consul.runtime != "container" or _is_in_system_engine(spec, host):
        return spec
    return spec.with_consul_under_systemd()


def _is_in_system_engine(spec: Spec, host: Host) -> bool:
    """Whether the System Engine is to run Consul, at least until the next boot."""
    starts_at_boot = host.files.exists(paths.SYSTEM_ENGINE_AT_BOOT)
    return (
        starts_at_boot
        or host.files.exists(paths.CONSUL_IN_ENGINE)
        or stays_in_system_engine(spec, host)
    )


def stays_in_system_engine(spec: Spec, host: Host) -> bool:
    """Whether Consul belongs in the System Engine, and not only until the next boot."""
    # Checked first, because it is cheap.
    can_be_classic = not native_or_classic.why_not_classic(host)
    is_classic = can_be_classic and native_or_classic.decide(spec, host).is_classic
    return is_classic or needs_its_image(host, spec.consul.image)


def drop_in_change(spec: Spec, host: Host) -> WriteFile | None:
    """Return the change that writes DROP_IN, if an agent with this spec would make it.

    The drop-in needs a daemon-reload, which `install` and `bake` save the agent by writing it
    early.
    """
    is_there = host.files.read(paths.SYSTEM_ENGINE_DROP_IN) == DROP_IN
    if is_there or resolve_runtime(spec, host).consul.runtime != "unit":
        return None
    return WriteFile(paths.SYSTEM_ENGINE_DROP_IN, DROP_IN, 0o644)
