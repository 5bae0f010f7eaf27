"""Consul's ACL policies: what everybody, new workers, workers, Engines and containers may do."""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.agent.steps.classic import swarm_containers
from nodeagent.machine.model import ENGINE_SERVICE, NODE_SERVICE, RESERVED_SERVICE_NAMES, Policy
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec, Spec

MANAGEMENT_POLICY = "global-management"  # Consul's own policy, which allows everything
# With fewer rights Consul's DNS answers that there is no such name.
PUBLIC_READ_RULES = (
    ("node_prefix", "", "read"),
    ("service_prefix", "", "read"),
)
NAME_PREFIX = "nodeagent"  # begins the names of our policies and the descriptions of our tokens


def cluster_policies(spec: NodeSpec) -> tuple[Policy, ...]:
    """Return the policies for everybody (DNS needs it), for new workers, and for containers."""
    enrol = ("key_prefix", f"{spec.key_prefix}enrol/", "write")
    return (
        Policy(f"{NAME_PREFIX}-{spec.cluster}-everybody", PUBLIC_READ_RULES),
        Policy(f"{NAME_PREFIX}-{spec.cluster}-enrolment", (*PUBLIC_READ_RULES, enrol)),
        containers_policy(spec),
    )


def containers_policy(spec: NodeSpec) -> Policy:
    """Return the policy that lets a worker register services of any name but the cluster's own.

    It is separate from the node's policy, which servers of older releases reset to their own rules.
    """
    rules = [("service_prefix", "", "write")]
    rules += [("service", name, "read") for name in RESERVED_SERVICE_NAMES]
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-containers", tuple(rules))


def node_policy(spec: Spec, node: str) -> Policy:
    """Return the policy that lets a worker act as its own node, and read the keys for workers."""
    keys = KvKeys(spec.key_prefix)
    rules = (
        *PUBLIC_READ_RULES,
        ("agent", node, "write"),
        ("node", node, "write"),
        ("session", node, "write"),
        ("service", NODE_SERVICE, "write"),
        ("service", ENGINE_SERVICE, "write"),
        ("key_prefix", f"{spec.key_prefix}worker/", "read"),
        ("key_prefix", "docker/swarm/", "read"),  # where classic Swarm has its nodes and its lock
        ("key_prefix", keys.node_prefix(node), "write"),
        ("key", keys.restart_lock, "write"),
    )
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-node-{node}", rules)


def current_node_policies(spec: NodeSpec, names: Iterable[str]) -> tuple[Policy, ...]:
    """Return the workers' policies among these policy names, with the rules of this release.

    They are used to update what an older release has written to Consul.
    """
    prefix = node_policy(spec, "").name
    policies = []
    for name in names:
        if name.startswith(prefix):
            node = name.removeprefix(prefix)
            policies.append(node_policy(spec, node))
    return tuple(policies)


def engine_policy(spec: Spec, node: str, *, is_server: bool) -> Policy:
    """Return the policy that lets a node's Engine and Swarm containers store networks and nodes.

    No worker may write the leader's key, because it names the manager to which the other managers
    forward their clients' commands.
    """
    rules = (
        *PUBLIC_READ_RULES,
        ("session", node, "write"),
        ("key_prefix", "docker/", "write"),
        ("key", swarm_containers.LEADER_KEY, "write" if is_server else "read"),
    )
    return Policy(f"{NAME_PREFIX}-{spec.cluster}-engine-{node}", rules)
