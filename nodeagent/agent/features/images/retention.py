"""Says which of a server's images have to stay, and refuses to say so from a doubtful listing.

Without backup storage, a collected image is gone permanently. So the listing has to come from the
cluster's own Swarm. If that Swarm has been replaced, or suddenly needs nothing, the owner may be
about to restore what it had, and all blobs stay for a while.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.features.images.images import has_cluster_state
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.shared.needed_images import needed_digests
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

RECORD = paths.IMAGE_STORE / "retention.json"
REPLACED_SWARM_S = 7 * DAY_S
EMPTY_SWARM_S = 3600.0
_WORKER = "worker"  # the lineage on a former server


@frozen_dataclass
class _Retention:
    lineage: str  # of the last listing
    was_empty: bool = False
    held: tuple[str, ...] = ()  # blobs
    held_until: float = 0.0  # in s since 1970


def images_to_keep(spec: NodeSpec, host: Host, store: ClusterImages) -> set[str]:
    """Return what `store.collect` must not delete; raises HostError if that is not certain."""
    lineage, needed = _list_needed(spec, host) if spec.is_server else (_WORKER, set())
    stored = json_records.parse(_Retention, host.files.read(RECORD))
    last, now = stored or _Retention(lineage), host.clock.now()
    record = replace(last, lineage=lineage, was_empty=not needed)
    if lineage != last.lineage or (record.was_empty and not last.was_empty):
        hold_s = EMPTY_SWARM_S if lineage == last.lineage else REPLACED_SWARM_S
        until = max(last.held_until, now + hold_s)
        record = replace(record, held=tuple(sorted(store.digests())), held_until=until)
    elif now >= last.held_until:
        record = replace(record, held=())
    if record != stored:
        host.files.write(RECORD, json_records.dump(record), 0o600)
    return needed.union(record.held)


def _list_needed(spec: NodeSpec, host: Host) -> tuple[str, set[str]]:
    lineage = _lineage(spec, host)
    by_stack = needed_digests(host.engine)
    if _lineage(spec, host) != lineage:
        raise _refusal("the Swarm has been replaced meanwhile")
    return lineage, set().union(*by_stack.values())


def _lineage(spec: NodeSpec, host: Host) -> str:
    """Return a text that changes when the Swarm is created again, restored or recovered."""
    info, keys = host.engine.info(), KvKeys(spec.key_prefix)
    if host.files.exists(paths.PAUSED):
        raise _refusal("this node is paused")
    if info is None or not has_cluster_state(spec, host, info.swarm):
        raise _refusal("this node is not a working manager of the cluster's Swarm")
    nodes = host.engine.swarm_nodes()
    is_listed = any(node.id == info.swarm.node_id for node in nodes)
    if not is_listed or any(node.has_damaged_copy for node in nodes):
        raise _refusal("a manager lacks the Swarm's state")
    entries = host.consul.get(keys.restored, keys.lost_servers)
    restore = RestoreRecord.parse(entries.get(keys.restored, ABSENT).value)
    if restore and not restore.is_done:
        raise _refusal("the cluster is being restored")
    restored_at = restore.at if restore else 0
    return f"{info.swarm.cluster_id} {restored_at} {entries.get(keys.lost_servers, ABSENT).value}"


def _refusal(cause: str) -> HostError:
    return HostError("collect", "the cluster's images", cause)
