"""The reason codes of plans. Code tests these instead of messages, which can then be reworded.

A plan has a code only if something depends on it. `status --json` shows the code of each step, and
`diagnose --json` shows the code of a finding that a step has caused.
"""

from typing import Literal

ReasonCode = Literal[
    "",
    # Of the node
    "locked-by-other-process",  # another nodeagent is in a round on this machine
    "step-retried",  # a step has failed that the node does not need to be ready
    "memory-accounting-off",
    "swap-accounting-off",
    "self-test-due",  # no container has been tested with this Engine and kernel; nothing is wrong
    "self-test-failed",
    "recovery-advised",  # the step's message or fix suggests `nodeagent recover`
    "not-checked",  # of a finding: this machine lacks something that the check needs
    # Of a restart, a reboot, a drain or an update that is postponed
    "quorum-at-risk",  # another server is missing
    "local-data",  # a service could start on another node, without its data
    # Of Consul
    "other-consul-running",  # another Consul is using the ports
    "certificate-invalid",  # missing, for another node, expired, or not valid yet
    "other-gossip-key",  # Consul's keyring lacks the key of secrets.json
    "servers-missing",  # `recover` has removed them, and they are not replaced yet
    "node-kept",  # it is gone, and is not removed, because it has the only copy of a volume
    # Of the Engine
    "options-record-damaged",  # it is not known which options in daemon.json are nodeagent's
    "options-rolled-back",  # the Engine did not run with the spec's options
    "classic-option-conflict",  # an option of the owner's conflicts with a classic Swarm
    "older-log-settings",  # containers keep the log settings that they were created with
    "no-socket-activation",  # dockerd takes no sockets from systemd
    "engine-port-closed",
    # Of the Swarm
    "report-due",  # services, volumes or containers have changed; nothing is wrong
    "data-fault",  # such as a lost volume or two writers; only one server reports it
    "image-lost",  # no running server has an image or a directory that a service needs
    "image-not-copied",  # a server may have it, but it has not reached this node
    "membership-not-loaded",  # it is on the disk, and the Engine reports no Swarm
    "worker-is-manager",  # it was promoted, or has joined with the managers' token
    "swarm-locked",  # by autolock, until `docker swarm unlock`
    "container-not-running",  # a container of the classic Swarm itself
]
POSTPONED_CODES: tuple[ReasonCode, ...] = ("quorum-at-risk", "local-data")
