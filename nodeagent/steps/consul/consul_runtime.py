"""What runs a node's Consul where the spec says `consul.runtime: container`.

A classic Swarm has containers of its own, and so an Engine for them, the System Engine, which runs
Consul, too. Else systemd runs the program out of the image, and a second Docker daemon is spared.

A Consul that the System Engine runs already is not restarted for that, because a server may lead
the cluster: it goes over with the machine's next boot. An older nodeagent knows only that Engine.
When it starts it, `DROP_IN` has Consul end under systemd and begin there.
"""

from __future__ import annotations

from nodeagent import paths
from nodeagent.converge.changes import WriteFile
from nodeagent.converge.consul_changes import needs_its_image
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.steps.swarm import mode

# The image's archive, named by its digest, is loaded, so that it takes no registry to go back.
DROP_IN = f"""\
# Written by nodeagent, which runs Consul under systemd here. Whoever starts the System
# Engine, as older releases do, has Consul run in it until the next boot.
[Service]
ExecStartPre=-sh -c 'systemctl disable --now {paths.CONSUL_UNIT}; touch {paths.CONSUL_IN_ENGINE}'
ExecStartPost=-find {paths.IMAGES} -type f ! -name *.* -exec \\
    docker --host=unix://{paths.SYSTEM_ENGINE_SOCKET} load --input {{}} \\;
"""


def choose(spec: Spec, host: Host) -> Spec:
    """Return the spec with `unit` for Consul's runtime where systemd is to run an image's."""
    if spec.consul.runtime != "container" or _is_in_system_engine(spec, host):
        return spec
    return spec.with_consul_under_systemd()


def _is_in_system_engine(spec: Spec, host: Host) -> bool:
    starts_at_boot = host.files.exists(paths.SYSTEM_ENGINE_AT_BOOT)
    return starts_at_boot or host.files.exists(paths.CONSUL_IN_ENGINE) or stays(spec, host)


def stays(spec: Spec, host: Host) -> bool:
    """Whether Consul belongs in the System Engine, and not only until the next boot."""
    can_be_classic = not mode.why_not(host)  # asked first, because the answer costs nothing
    is_classic = can_be_classic and mode.decide(spec, host).is_classic
    return is_classic or needs_its_image(host, spec.consul.image)


def missing_drop_in(spec: Spec, host: Host) -> WriteFile | None:
    """Return the change that writes DROP_IN, where an agent with this spec would make it.

    systemd has to read all its units for it, which `install` and `bake` spare the agent.
    """
    is_there = host.files.read(paths.SYSTEM_ENGINE_DROP_IN) == DROP_IN
    if is_there or choose(spec, host).consul.runtime != "unit":
        return None
    return WriteFile(paths.SYSTEM_ENGINE_DROP_IN, DROP_IN, 0o644)
