"""The step `images`: records what the services need from the cluster's store, for two jobs.

The acting server publishes the digests from the services that it lists in each round anyway. Each
node writes its own part to a marker, by which `schedule.py` starts the jobs. The step never waits
and never blocks. It comes before `swarm`, so that a new node fetches directories while it joins.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.agent.converge.cluster_changes import DeleteRecord, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.images import records
from nodeagent.agent.features.images.records import (
    JobReport,
    ServiceDirectories,
    ServiceDirectory,
    ServiceImages,
    Wanted,
)
from nodeagent.agent.features.images.schedule import UNPACK_DIRECTORIES
from nodeagent.agent.steps.acting_server import observe_servers
from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.image_store import references
from nodeagent.machine.model import ABSENT, Entries, Entry, SwarmInfo
from nodeagent.machine.protocols import Files, Host
from nodeagent.machine.swarm.nodes import SwarmNode, parse_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import holds
from nodeagent.shared.findings import join_first
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import SwarmKeys, SwarmRecord
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.spec.spec import NodeSpec

MAX_NAMED = 5  # stacks in one message


@frozen_dataclass(kw_only=True)
class ImagesState:
    entries: Entries  # the records in Consul that this node may read
    marker: str | None
    wanted: Wanted | None = None  # None: nothing is needed here, and nothing is left to remove
    services: Sequence[SwarmService] | None = None  # only on the acting server
    nodes: Sequence[SwarmNode] = ()  # likewise
    must_unpack: bool = False  # the marker is outdated, a directory is missing, and no job runs
    lost_stacks: Sequence[str] = ()
    error: str = ""  # of a job


def observe(spec: NodeSpec, host: Host) -> ImagesState:
    keys, files = KvKeys(spec.key_prefix), host.files
    own_keys = (
        records.directories_key(keys),
        *([records.images_key(keys)] if spec.is_server else []),
    )
    state = ImagesState(entries=host.consul.get(*own_keys), marker=files.read(records.WANTED))
    if spec.is_server and _is_publisher(spec, host):
        state = replace(state, services=host.engine.swarm_services())
        state = replace(state, nodes=host.engine.swarm_nodes())
    wanted = _wanted_on(host.network.hostname(), keys, state.entries)
    if wanted == Wanted() and not _has_stored_files(files):
        return state
    is_missing = bool(wanted.missing_directories(files))
    is_news = is_missing and state.marker != json_records.dump(wanted)
    store = records.read_report(files, records.STORE_REPORT)
    unpacked = records.read_report(files, records.DIRECTORIES_REPORT) if is_missing else JobReport()
    lost = [each for each in store.lost if each.digest in wanted.images]
    return replace(
        state,
        wanted=wanted,
        must_unpack=is_news and not host.systemd.unit(UNPACK_DIRECTORIES.unit).is_active,
        lost_stacks=sorted({each.stack for each in lost if not records.has_blob(files, each.blob)}),
        error=unpacked.error or store.error,
    )


def diff(spec: NodeSpec, state: ImagesState) -> Plan:
    if changes := [*_publish(KvKeys(spec.key_prefix), state)] or [*_instruct_jobs(state)]:
        return change(*changes, code="report-due")
    if state.wanted is None:
        return done("this node needs no image or directory from `deploy`")
    if state.lost_stacks:
        stacks = join_first(state.lost_stacks, MAX_NAMED)
        notice = f"no running server has an image or a directory of {stacks}: deploy it again"
        return done(notice, notice=notice, code="image-lost")
    if state.error:  # other nodes can read the notice, so it does not quote the error
        notice = "an image or a directory cannot be copied to this node; see nodeagent diagnose"
        summary = "an image or a directory is missing here"
        return done(summary, notice=notice, detail=state.error, code="image-not-copied")
    return done("the images and directories from `deploy` are kept up to date in the background")


def has_cluster_state(spec: NodeSpec, host: Host, swarm: SwarmInfo) -> bool:
    """Whether this Engine is a manager of the cluster's own Swarm, and that Swarm has a leader."""
    if not swarm.is_manager or swarm.state != "active" or swarm.error:
        return False
    key = SwarmKeys.from_spec(spec).state
    try:
        record = SwarmRecord.parse(host.consul.get(key).get(key))
    except ValueError:
        return False
    is_ours = record and (record.phase, record.swarm_id) == ("published", swarm.cluster_id)
    return bool(is_ours) and not host.files.exists(paths.RESTORING)


def _is_publisher(spec: NodeSpec, host: Host) -> bool:
    info = host.engine.info()
    if info is None or not has_cluster_state(spec, host, info.swarm):
        return False
    servers = observe_servers(host)
    return servers.acting == servers.node


def _has_stored_files(files: Files) -> bool:
    unpacked = set(files.names(paths.RELEASE_DIRECTORIES)) - {"lock"}
    return bool(unpacked or files.names(records.BLOBS))


# -- What this node needs


def _wanted_on(node: str, keys: KvKeys, entries: Entries) -> Wanted:
    images = json_records.parse(ServiceImages, entries.get(records.images_key(keys), ABSENT).value)
    text = entries.get(records.directories_key(keys), ABSENT).value
    published = json_records.parse(ServiceDirectories, text) or ServiceDirectories()
    valid = [each for each in published.directories if references.DIGEST.fullmatch(_digest(each))]
    own = [each for each in valid if node not in each.excluded]
    return Wanted(
        images=tuple(filter(references.DIGEST.fullmatch, images.digests if images else ())),
        directories=tuple(_digest(each) for each in own if each.is_current),
        earlier_directories=tuple(_digest(each) for each in own if not each.is_current),
        kept_directories=tuple(map(_digest, valid)),
    )


def _digest(directory: ServiceDirectory) -> str:
    return f"sha256:{directory.name}"


def _instruct_jobs(state: ImagesState) -> Iterator[Change]:
    text = None if state.wanted is None else json_records.dump(state.wanted)
    if text != state.marker:
        yield RemoveFile(records.WANTED) if text is None else WriteFile(records.WANTED, text, 0o600)
    if state.must_unpack:
        yield UNPACK_DIRECTORIES


# -- What the services need


def _publish(keys: KvKeys, state: ImagesState) -> Iterator[Change]:
    if state.services is None:
        return
    digests = {it for service in state.services for it in references.stored_digests(service.spec)}
    directories = ServiceDirectories(tuple(_directories(state.services, state.nodes)))
    images_text = json_records.dump(ServiceImages(tuple(sorted(digests)))) if digests else ""
    directories_text = ""
    if directories.directories:
        directories_text = json_records.dump(kv_keys.to_json(directories))
    for key, text, reason in (
        (records.images_key(keys), images_text, "record which images the servers have to keep"),
        (
            records.directories_key(keys),
            directories_text,
            "record which directories the nodes need",
        ),
    ):
        yield from _set_record(key, text, state.entries.get(key, ABSENT), reason)


def _set_record(key: str, text: str, stored: Entry, reason: str) -> Iterator[Change]:
    if text and text != stored.value:
        yield UpdateRecord(key, text, stored.index, reason)
    elif stored.value and not text:
        yield DeleteRecord(key, stored.index, reason)


def _directories(
    services: Sequence[SwarmService], nodes: Sequence[SwarmNode]
) -> Iterator[ServiceDirectory]:
    users: dict[str, list[SwarmService]] = {}
    current: set[str] = set()
    for service in services:
        current |= references.directory_digests(service.spec)
        for spec in (service.spec, service.previous or {}):
            for digest in references.directory_digests(spec):
                users.setdefault(digest, []).append(SwarmService.with_spec(spec))
    for digest, own in sorted(users.items()):
        allowed = {node.name for each in own for node in _possible_nodes(each, nodes)}
        excluded = tuple(sorted({node.name for node in nodes} - allowed))
        yield ServiceDirectory(digest.removeprefix("sha256:"), digest in current, excluded)


def _possible_nodes(service: SwarmService, nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
    """A move or a restore can lift our own constraints at once, so only the user's count."""
    ours = (LOCATION_PREFIX, holds.LABEL_PREFIX)
    constraints = parse_constraints(service.template)
    users = [each for each in constraints if not any(prefix in each.key for prefix in ours)]
    return [node for node in nodes if all(each.is_met_by(node) for each in users)]


STEP = Step("images", requires=("engine", "access"), observe=observe, diff=diff, is_vital=False)
