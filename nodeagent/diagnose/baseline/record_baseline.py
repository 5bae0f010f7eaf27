"""Keeps a picture of this node where it has changed, and notes whether the node is well in it."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.baseline import change_report, peer_baseline
from nodeagent.diagnose.baseline.peer_baseline import Sketch
from nodeagent.diagnose.baseline.snapshot_history import Album
from nodeagent.diagnose.baseline.snapshots import compare
from nodeagent.diagnose.facts import Context, baseline_diff
from nodeagent.diagnose.findings import Verdict
from nodeagent.errors import HostError
from nodeagent.machine.model import ABSENT, Op, short_name
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.steps.records.kv_keys import Keys

DAY_S = 86400.0  # after which the trials are made again, and a sketch is replaced
OFFERING_WORKERS = 3  # the first ones by name offer their sketches


def remember(context: Context, host: Host) -> Verdict | None:
    """Bring the album up to date, and return how the node is; None where it is as when it was well.

    Raises HostError where the album cannot be written.
    """
    album = context.once(baseline_diff.kept_album)
    picture = context.once(baseline_diff.picture_now)
    now = album.next_time(host.clock.now())
    is_as_when_well = album.well_at and not compare(album.as_of(album.well_at), picture)
    is_lately = now - album.well_at < DAY_S and not compare(album.latest, picture)
    verdict = None
    if context.comparison.is_forgetful or not (is_as_when_well and is_lately):
        verdict, worked = _judge(context)
        if is_well(verdict):
            album = replace(album, well_at=now, worked=worked)
        album = album.with_picture(picture, now)
        if album != context.once(baseline_diff.kept_album):
            host.files.write(paths.SNAPSHOTS, album.dump(), 0o600)
    if context.spec is not None:
        with contextlib.suppress(HostError):  # the next time
            _tell_cluster(context.spec, host, album, is_well=verdict is None or is_well(verdict))
    return verdict


def _judge(context: Context) -> tuple[Verdict, tuple[str, ...]]:
    """Return how the node is, and the trials that succeed. Most hours need not import this."""
    from nodeagent.diagnose import diagnose
    from nodeagent.diagnose.facts import active_probes

    facts = diagnose.look(context)
    worked: list[str] = []
    for source in active_probes.SOURCES:
        worked += (facts.known(source) or active_probes.NO_TRIALS)["worked"]
    return diagnose.diagnose(facts), tuple(worked)


def is_well(verdict: Verdict) -> bool:
    """Whether all works that the node is for. A warning of what may come does not count."""
    if verdict.outcome in ("fail", "converging"):
        return False
    of_use = [result for result in verdict.results if result.check.layer == "use"]
    return not any(result.status in ("warn", "unknown") for result in of_use)


def _tell_cluster(spec: Spec, host: Host, album: Album, *, is_well: bool) -> None:
    """Write this node's last changes down, and see that its role has a sketch."""
    keys = Keys(spec.key_prefix)
    node = short_name(host.network.hostname())
    last_changes = peer_baseline.dump_changes(change_report.kept(album))
    if host.consul.get(keys.changes(node)).get(keys.changes(node), ABSENT).value != last_changes:
        host.consul.transact(Op("set", keys.changes(node), last_changes))
    if spec.is_server:
        _pass_on_offers(host, keys)
    role_key = keys.sketch(spec.role)
    sketch = Sketch.parse(host.consul.get(role_key).get(role_key, ABSENT).value)
    now = host.clock.now()
    if not is_well or (sketch is not None and abs(now - sketch.at) < DAY_S):
        return
    own_sketch = Sketch(node, now, album.latest, album.worked).dump()
    if spec.is_server:
        host.consul.transact(Op("set", role_key, own_sketch))
        return
    workers = [each.name for each in host.consul.members() if each.alive and not each.server]
    if node in sorted(workers)[:OFFERING_WORKERS]:
        host.consul.transact(Op("set", keys.offered_sketch(node), own_sketch))


def _pass_on_offers(host: Host, keys: Keys) -> None:
    """Put the sketch that a worker offers where all workers read it, under that worker's name."""
    for key, entry in host.consul.get(f"{keys.prefix}nodes/").items():
        node = key.split("/")[-2]
        if key != keys.offered_sketch(node):
            continue
        writes = [Op("delete", key)]
        sketch = Sketch.parse(entry.value)
        if sketch is not None:
            packed = replace(sketch, node=node, at=host.clock.now()).dump()
            writes.append(Op("set", keys.sketch("worker"), packed))
        host.consul.transact(*writes)
