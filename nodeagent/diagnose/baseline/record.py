"""Records this node's snapshots and baseline, and lists and reverts changes for `changes`."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.baseline import baseline, changes, rewriters
from nodeagent.diagnose.baseline.snapshots import (
    EMPTY_TEXT,
    Item,
    Snapshot,
    SnapshotHistory,
    compare,
)
from nodeagent.diagnose.collect import Comparison, Context
from nodeagent.diagnose.steps import query_step_states
from nodeagent.machine import local_host, polling
from nodeagent.machine.host_wrappers import without_sd_notify
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.protocols import Host
from nodeagent.shared.findings import Verdict
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.node_changes import ListedChange, NodeChanges
from nodeagent.spec.spec import Spec

TIMEOUT_FACTOR = 5.0  # multiplies the probes' timeouts: a snapshot has to be complete, not quick
LOCK_TIMEOUT_S = 120.0  # as long as the agent lets this command run

MAX_AGE_S = DAY_S  # after which the active probes run again, and a digest is replaced
OFFERING_WORKERS = 3  # the first ones by name offer their digests


def record_snapshot(context: Context, host: Host) -> Verdict | None:
    """Update the snapshot history, publish the node's changes, and return its verdict.

    The snapshot becomes the baseline if the node is healthy.

    Returns None if the checks were skipped, because the node still matches a baseline that is less
    than a day old. Raises HostError if the history cannot be written.
    """
    history = context.cached(baseline.load_history)
    snapshot = context.cached(baseline.current_snapshot)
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
        if history != context.cached(baseline.load_history):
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
    from nodeagent.diagnose import checks, diagnose

    facts = diagnose.collect_facts(context)
    passed_probes: list[str] = []
    for source in checks.BASELINE_PROBES:
        passed_probes += (facts.known(source) or baseline.NO_RESULTS)["worked"]
    own_facts = diagnose.without_failures_elsewhere(facts)
    return diagnose.diagnose(own_facts), tuple(passed_probes)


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
    last_changes = changes.dump_changes(changes.recorded_changes(history))
    if host.consul.get(keys.changes(node)).get(keys.changes(node), ABSENT).value != last_changes:
        host.consul.transact(Op("set", keys.changes(node), last_changes))
    if spec.is_server:
        _forward_offered_digests(host, keys)
        _rewrite_workers_digest(host, keys)
    role_key = keys.peer_digest(spec.role)
    digest = changes.BaselineDigest.parse(host.consul.get(role_key).get(role_key, ABSENT).value)
    now = host.clock.now()
    if not is_healthy or (digest is not None and abs(now - digest.at) < MAX_AGE_S):
        return
    own_digest = changes.BaselineDigest(node, now, history.latest, history.passed_probes).dump()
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
        digest = changes.BaselineDigest.parse(entry.value)
        if digest is not None:
            packed = replace(digest, node=node, at=host.clock.now()).dump()
            writes.append(Op("set", keys.peer_digest("worker"), packed))
        host.consul.transact(*writes)


def _rewrite_workers_digest(host: Host, keys: KvKeys) -> None:
    """Remove from the workers' digest any data that only an earlier release would publish."""
    key = keys.peer_digest("worker")
    entry = host.consul.get(key).get(key, ABSENT)
    digest = changes.BaselineDigest.parse(entry.value)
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
        raise HostError("record", "a snapshot", "this machine is not a node yet")
    lock = paths.SNAPSHOTS_LOCK
    locked = HostError("record", "a snapshot", f"another nodeagent holds {lock}")
    with polling.file_lock(host, lock, timeout_s=LOCK_TIMEOUT_S, on_timeout=locked):
        context = make_context(ignores_baseline=ignores_baseline, runs_all_probes=True)
        verdict = record_snapshot(context, host)
    return None if verdict is None or is_healthy_verdict(verdict) else verdict


# -- Listing changes


def local_changes(context: Context, since: float | None) -> NodeChanges:
    """Return how this node differs from its baseline or a peer's, or its changes since a time."""
    history = context.cached(baseline.load_history)
    reference = context.cached(baseline.find_baseline)
    node = short_hostname(context.probes.hostname())
    result = NodeChanges(
        node=node, compared_with="well", sibling="", since=reference.at, changes=[], left_out=0
    )
    listed: list[changes.ReportedChange] = []
    if reference.peer and (context.comparison.peer or not since):
        result.update({"compared_with": "sibling", "sibling": reference.peer})
        listed = baseline.CHANGES.read(context)["since"]
    elif history.latest:
        current = context.cached(baseline.current_snapshot)
        if since or not reference.at:
            result.update({"compared_with": "time", "since": max(since or 0, history.first_at)})
        if result["compared_with"] == "well":
            listed = changes.changes_since(history, reference.at, current)
        else:
            listed = [
                each for each in changes.recorded_changes(history) if each["at"] >= result["since"]
            ]
            listed += changes.changes_since(history, history.next_snapshot_time(0), current)
    result["changes"] = [{"at": each["at"], "sentence": each["sentence"]} for each in listed]
    return result


def cluster_changes(context: Context, host: Host, since: float | None) -> list[NodeChanges]:
    """Return the last changes of each node; raises UsageError on a worker that cannot read them."""
    spec = context.load_spec()
    if spec.is_secured and not spec.is_server:
        raise UsageError("only a server can read other nodes' changes: run it on one")
    keys = KvKeys(spec.key_prefix)
    nodes = []
    for key, entry in sorted(host.consul.get(f"{spec.key_prefix}nodes/").items()):
        node = key.split("/")[-2]  # a node can write only below its own name
        if key != keys.changes(node):
            continue
        count, last = changes.parse_changes(entry.value)
        listed = [ListedChange(at=at, sentence=text) for at, text in last if at >= (since or 0)]
        left_out = max(count - len(last), 0) if len(listed) == len(last) else 0
        nodes.append(
            NodeChanges(
                node=node,
                compared_with="told",
                sibling="",
                since=since or 0,
                changes=listed,
                left_out=left_out,
            )
        )
    return nodes


# -- Reverting a file


def revert_file(host: Host, path: Path, earlier: Snapshot, current: Snapshot) -> str:
    """Revert a file to an earlier snapshot, keep a copy of it, and return a message for the user.

    If the file is generated from a template, the template gets the same lines. Raises RefusedError
    if the earlier snapshot does not have what is needed.
    """
    before = earlier.get("file", {}).get(str(path))
    present = current.get("file", {}).get(str(path))
    if before is None and present is None and host.files.exists(path):
        raise RefusedError(f"{path} is in no snapshot: only files below /etc can be reverted")
    has_changed = (before and before.value) != (present and present.value)
    if has_changed and not changes.is_restorable(before, present):
        raise RefusedError(f"the text of {path} was not kept: restore it from a backup")

    # The template comes first: after a kill in between, the next boot completes the revert.
    notes = _outlast_rewriter(host, path, before, present)
    if not has_changed:
        return "\n".join((f"{path} is as it was", *notes))
    copy = _keep_copy(host, path) if present else ""
    if before is None:
        host.files.remove(path)
        return "\n".join((f"{path} was removed again; a copy is in {copy}", *notes))
    mode, owner, content = before.value.split(" ", 2)
    if content.startswith("-> "):
        host.files.link(path, Path(content.removeprefix("-> ")))
    else:
        if present is not None and " -> " in present.value:
            host.files.remove(path)  # or the link's target would be overwritten
        host.files.write(path, before.detail.strip(EMPTY_TEXT), int(mode, 8))
        host.systemd.execute("chown", owner, str(path))
    message = f"{path} is as it was" + (f"; the replaced file is in {copy}" if copy else "")
    return "\n".join((message, *notes))


def _outlast_rewriter(
    host: Host, path: Path, before: Item | None, present: Item | None
) -> list[str]:
    """Edit the template of a generated file; return what the user has to know about its program."""
    rewriter = rewriters.REWRITERS.get(rewriters.find_rewriter(str(path), (present, before)))
    if rewriter is None:
        return []
    notes = [f"{path} {rewriter.sentence}"]
    if rewriter.opt_out:
        return [*notes, f"to stop that: {rewriter.opt_out}"]
    template = Path(rewriter.template)
    old_text = host.files.read(template) if rewriter.template else None
    if old_text is None or before is None or not before.detail:
        return notes
    new_text = rewriters.edit_template(old_text, before.detail, host.files.read(path) or "")
    if new_text != old_text:
        copy = _keep_copy(host, template)
        host.files.write(template, new_text, None)
        notes.append(f"that template now has these lines too; the replaced one is in {copy}")
    return notes


def _keep_copy(host: Host, path: Path) -> str:
    """Copy a file to a new name below REVERTED_FILES, and return that name."""
    stem = paths.REVERTED_FILES / path.relative_to("/")
    copies = sum(name.startswith(f"{stem.name}.") for name in host.files.names(stem.parent))
    copy = f"{stem}.{copies + 1}"
    host.files.make_private_directory(paths.REVERTED_FILES)
    host.systemd.execute("mkdir", "-p", str(stem.parent))
    host.systemd.execute("cp", "-aT", "--backup=numbered", str(path), copy)
    return copy
