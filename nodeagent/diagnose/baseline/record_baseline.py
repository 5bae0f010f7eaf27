"""Records a snapshot of this node if it has changed, and makes it the baseline if it is healthy."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Any

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.agent.query_steps import query_step_states
from nodeagent.diagnose.baseline import changes_as_json, choose_baseline, digest_for_peers
from nodeagent.diagnose.baseline.compare_snapshots import compare
from nodeagent.diagnose.baseline.digest_for_peers import BaselineDigest
from nodeagent.diagnose.baseline.snapshot_history import SnapshotHistory
from nodeagent.diagnose.collect import Comparison, Context
from nodeagent.machine import local_host, polling
from nodeagent.machine.host_wrappers import without_sd_notify
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.protocols import Host
from nodeagent.shared.findings import Verdict
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import Spec

TIMEOUT_FACTOR = 5.0  # multiplies the probes' timeouts: a snapshot has to be complete, not quick
LOCK_TIMEOUT_S = 120.0  # as long as the agent lets this verb run

MAX_AGE_S = DAY_S  # after which the active probes run again, and a digest is replaced
OFFERING_WORKERS = 3  # the first ones by name offer their digests


def record_snapshot(context: Context, host: Host) -> Verdict | None:
    """Update the snapshot history, publish the node's changes, and return its verdict.

    Returns None if the checks were skipped, because the node still matches a baseline that is less
    than a day old. Raises HostError if the history cannot be written.
    """
    history = context.cached(choose_baseline.load_history)
    snapshot = context.cached(choose_baseline.current_snapshot)
    now = history.next_snapshot_time(host.clock.now())
    matches_baseline = history.healthy_at and not compare(
        history.as_of(history.healthy_at), snapshot
    )
    is_up_to_date = now - history.healthy_at < MAX_AGE_S and not compare(history.latest, snapshot)
    verdict = None
    if context.comparison.ignores_baseline or not (matches_baseline and is_up_to_date):
        verdict, passed_probes = _run_checks(context)
        if is_healthy_verdict(verdict):
            history = replace(history, healthy_at=now, passed_probes=passed_probes)
        history = history.with_snapshot(snapshot, now)
        if history != context.cached(choose_baseline.load_history):
            host.files.write(paths.SNAPSHOTS, history.dump(), 0o600)
    if context.spec is not None:
        with contextlib.suppress(HostError):  # the next run tries again
            _publish(
                context.spec,
                host,
                history,
                is_healthy=verdict is None or is_healthy_verdict(verdict),
            )
    return verdict


def _run_checks(context: Context) -> tuple[Verdict, tuple[str, ...]]:
    """Run all checks; return the verdict, and the names of the active probes that passed.

    The imports are local because most hourly runs do not need them.
    """
    from nodeagent.diagnose import all_checks, diagnose_node
    from nodeagent.diagnose.use import probes_since_baseline

    facts = diagnose_node.collect_facts(context)
    passed_probes: list[str] = []
    for source in all_checks.BASELINE_PROBES:
        passed_probes += (facts.known(source) or probes_since_baseline.NO_RESULTS)["worked"]
    own_facts = diagnose_node.without_failures_elsewhere(facts)
    return diagnose_node.diagnose(own_facts), tuple(passed_probes)


def is_healthy_verdict(verdict: Verdict) -> bool:
    """Whether the node does its job. A warning about a future problem does not count."""
    if verdict.outcome == "fail" or verdict.is_waiting:
        return False
    functional = [result for result in verdict.results if result.check.layer == "use"]
    return not any(result.status in ("warn", "unknown") for result in functional)


def _publish(spec: Spec, host: Host, history: SnapshotHistory, *, is_healthy: bool) -> None:
    """Publish this node's latest changes in Consul, and renew its role's digest if that is due."""
    keys = KvKeys(spec.key_prefix)
    node = short_hostname(host.network.hostname())
    last_changes = digest_for_peers.dump_changes(changes_as_json.recorded_changes(history))
    if host.consul.get(keys.changes(node)).get(keys.changes(node), ABSENT).value != last_changes:
        host.consul.transact(Op("set", keys.changes(node), last_changes))
    if spec.is_server:
        _forward_offered_digests(host, keys)
        _rewrite_workers_digest(host, keys)
    role_key = keys.peer_digest(spec.role)
    digest = BaselineDigest.parse(host.consul.get(role_key).get(role_key, ABSENT).value)
    now = host.clock.now()
    if not is_healthy or (digest is not None and abs(now - digest.at) < MAX_AGE_S):
        return
    own_digest = BaselineDigest(node, now, history.latest, history.passed_probes).dump()
    if spec.is_server:
        host.consul.transact(Op("set", role_key, own_digest))
        return
    workers = [each.name for each in host.consul.members() if each.alive and not each.server]
    if node in sorted(workers)[:OFFERING_WORKERS]:
        host.consul.transact(Op("set", keys.offered_digest(node), own_digest))


def _forward_offered_digests(host: Host, keys: KvKeys) -> None:
    """Move each offered digest to the key that all workers read, under its worker's name."""
    for key, entry in host.consul.get(f"{keys.prefix}nodes/").items():
        node = key.split("/")[-2]
        if key != keys.offered_digest(node):
            continue
        writes = [Op("delete", key)]
        digest = BaselineDigest.parse(entry.value)
        if digest is not None:
            packed = replace(digest, node=node, at=host.clock.now()).dump()
            writes.append(Op("set", keys.peer_digest("worker"), packed))
        host.consul.transact(*writes)


def _rewrite_workers_digest(host: Host, keys: KvKeys) -> None:
    """Take out of the workers' digest what only an earlier release would have published."""
    key = keys.peer_digest("worker")
    entry = host.consul.get(key).get(key, ABSENT)
    digest = BaselineDigest.parse(entry.value)
    if digest is not None and digest.dump() != entry.value:
        host.consul.transact(Op("cas", key, digest.dump(), index=entry.index))


def make_context(**comparison: Any) -> Context:
    """Return a context for inspecting this machine; the keywords are those of `Comparison`."""
    probes = LocalProbes()
    probes.timeout_factor = TIMEOUT_FACTOR
    return Context(probes, ask_steps=query_step_states, comparison=Comparison(**comparison))


def record_under_lock(*, ignores_baseline: bool) -> Verdict | None:
    """Record a snapshot; return the verdict if the node is unhealthy, else None.

    With `ignores_baseline`, the present state is accepted as intended: a probe that passed before
    and fails now does not count. Raises HostError.
    """
    host = without_sd_notify(local_host.local_host())
    if not host.files.exists(paths.IDENTITY):
        raise HostError("record", "a snapshot", "this machine is no node yet")
    lock = paths.SNAPSHOTS_LOCK
    locked = HostError("record", "a snapshot", f"another nodeagent holds {lock}")
    with polling.file_lock(host, lock, timeout_s=LOCK_TIMEOUT_S, on_timeout=locked):
        context = make_context(ignores_baseline=ignores_baseline, runs_all_probes=True)
        verdict = record_snapshot(context, host)
    return None if verdict is None or is_healthy_verdict(verdict) else verdict
