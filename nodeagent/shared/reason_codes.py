"""The reason codes of plans: what other code goes by, so that any message can be reworded.

A plan has a code only where something depends on it. `status --json` shows the code of each step,
and `diagnose --json` that of a finding which a step has caused.
"""

from typing import Literal

ReasonCode = Literal[
    "",
    # Of the node
    "locked-by-other-process",  # another nodeagent is in a round on this machine
    "step-retried",  # a step has failed without which the node is ready all the same
    "memory-accounting-off",
    "swap-accounting-off",
    # Of a restart, a reboot, a drain or an update that is postponed
    "quorum-at-risk",  # another server is missing
    "local-data",  # a service could start on another node, without its data
    # Of Consul
    "other-consul-running",  # a Consul that is not this node's has its ports
    "certificate-invalid",  # missing, for another node, expired, or not valid yet
    "other-gossip-key",  # Consul's keyring lacks the key of secrets.json
    # Of the Engine
    "options-record-damaged",  # it is not known which options in daemon.json are nodeagent's
    "options-rolled-back",  # the Engine did not run with the spec's options
    "classic-option-conflict",  # the owner has set an option that a classic Swarm needs otherwise
    "older-log-settings",  # containers keep the log settings that they were created with
    "no-socket-activation",  # dockerd takes no sockets from systemd
    "engine-port-closed",
    # Of the Swarm
    "swarm-locked",  # by autolock, until `docker swarm unlock`
    "container-not-running",  # one of a classic Swarm's own
]
POSTPONED_CODES: tuple[ReasonCode, ...] = ("quorum-at-risk", "local-data")
