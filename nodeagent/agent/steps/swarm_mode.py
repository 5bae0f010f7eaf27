"""Decides which kind of Swarm this node is in: the Engine's own (native), or a classic one.

`swarm.mode` in the spec decides; `auto` means classic if the Engine supports it. A node keeps the
kind that it first chose: the choice is recorded in paths.SWARM_MODE. The whole cluster's choice is
in Consul, and the step `swarm` compares the two.

A classic Swarm runs in containers, and each Engine keeps its networks in Consul (option
`cluster-store`), which Docker removed in 23.0, and which some builds of 20.10 leave out.
"""

from __future__ import annotations

from typing import Literal

from nodeagent.agent.converge.swarm_copies import data_root as data_root
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.dockerd import major_minor
from nodeagent.machine.model import EngineInfo
from nodeagent.machine.protocols import Host
from nodeagent.spec import daemon_json
from nodeagent.spec.spec import Spec

Kind = Literal["classic", "native"]

# Exists below the data-root while the Engine is in a native Swarm (moby daemon/cluster,
# `stateFile`).
SWARM_STATE = "swarm/docker-state.json"


@frozen_dataclass
class Mode:
    """The kind of Swarm that this node should be in."""

    kind: Kind
    recorded: str = ""  # the kind that it recorded earlier; "" if it is new
    classic_obstacle: str = ""  # why its Engine cannot be in a classic Swarm; "" if it can

    @property
    def is_classic(self) -> bool:
        """Whether the Engine should keep its networks in Consul, and is able to."""
        return self.kind == "classic" and not self.classic_obstacle


def decide(spec: Spec, host: Host, info: EngineInfo | None = None) -> Mode:
    """Choose the kind of Swarm from the spec, the node's earlier choice, and the Engine's support.

    `info` comes from the running Engine. An Engine that is already in a native Swarm stays there.
    """
    record = host.files.read(paths.SWARM_MODE) or ""
    recorded = record.strip()
    if spec.swarm.mode == "native":
        return Mode("native", recorded)
    obstacle = why_not_classic(host)
    is_member = not obstacle and _is_in_native_swarm(host, info)
    if spec.swarm.mode == "classic" or recorded == "classic":
        if is_member:
            obstacle = "it is in a native Swarm (if nobody needs that: docker swarm leave --force)"
        return Mode("classic", recorded, obstacle)
    can_be_classic = spec.is_secured and not obstacle and not is_member
    if recorded == "native" or not can_be_classic:
        return Mode("native", recorded, obstacle)
    return Mode("classic", recorded)


def _is_in_native_swarm(host: Host, info: EngineInfo | None) -> bool:
    """Whether the Engine is in a Swarm of its own, made by its owner or by an older release."""
    if info is not None and info.swarm.state != "inactive":
        return True
    state_file = data_root(host) / SWARM_STATE
    return host.files.exists(state_file)


def cluster_mode_key(spec: Spec) -> str:
    """Return the key in Consul's KV that holds the cluster's kind of Swarm; workers can read it."""
    return f"{spec.key_prefix}worker/swarm-mode"


def should_follow_cluster(spec: Spec, chosen: Mode, agreed: str) -> bool:
    """Whether a new node chose classic only by `auto`, and can join the cluster's native Swarm."""
    if spec.swarm.mode != "auto" or chosen.recorded:
        return False
    return chosen.kind == "classic" and agreed == "native"


def why_not_classic(host: Host) -> str:
    """Return why the installed Engine cannot be in a classic Swarm; "" if it can."""
    version = host.engine_program.version()
    if not version:
        return "there is no Docker Engine"
    if major_minor(version) >= daemon_json.CLUSTER_STORE_REMOVED_IN:
        return f"cluster-store was removed in Docker Engine 23.0 and this is {version}"
    if not host.engine_program.has_consul():
        return f"this build of Docker Engine {version} has no Consul in it"
    return ""
