"""Compares this node with its baseline, and links the changes since then to findings.

The baseline is the node's own last healthy snapshot. If the node has never been healthy, it is the
digest of a healthy peer with the same role.

The baseline also records which probes passed. A probe exercises the node in the way that its users
would. Nothing specifies which probes should pass: a machine may have no route to the internet, and
a port may be closed on purpose. A probe therefore counts only if it passed in the baseline, and
only those probes are run. All probes are run when a snapshot is recorded.

Probe names, such as `mount /srv` or `port 80 of container web`, are stored in baselines and
exchanged between releases. They must not change, and checks may parse them. A stored name that no
longer belongs to any probe is ignored.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import field, replace
from enum import IntEnum
from functools import cache
from typing import TypedDict

from nodeagent.core import error_texts, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_time
from nodeagent.diagnose.baseline import changes, reverts, snapshots
from nodeagent.diagnose.baseline.capture import take_snapshot
from nodeagent.diagnose.baseline.changes import BaselineDigest, ReportedChange
from nodeagent.diagnose.baseline.rewriters import HOSTS_FILE
from nodeagent.diagnose.baseline.snapshots import (
    Snapshot,
    SnapshotHistory,
    compare,
    without_implied,
)
from nodeagent.diagnose.collect import HOST_NAME, Context, FactSource, map_concurrently
from nodeagent.diagnose.consul.facts import query_consul
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import Facts, FailedRun, Finding, Result, Verdict, matches_any
from nodeagent.shared.records.kv_keys import KvKeys

# -- Finding the baseline

MAX_CHANGES = 200  # since the baseline, in the facts
INSTALLATION_S = 600.0  # between the unpacking of a package and the writing of its files in /etc


@frozen_dataclass(kw_only=True)
class Baseline:
    """The state of a healthy node; all fields are empty if none is known."""

    at: float = 0.0  # in s since 1970
    peer: str = ""  # the node's name, if it is not this node
    snapshot: Snapshot = field(default_factory=dict)
    passed_probes: tuple[str, ...] = ()  # the names of active probes


class BaselineDiff(TypedDict):
    """How this node differs from the baseline. The keys are part of the format of bundles."""

    well_at: float  # the baseline's time, in s since 1970; 0 if there is no baseline
    sibling: str  # the peer whose baseline it is; "" for this node's own
    since: list[ReportedChange]
    earlier: list[ReportedChange]  # see `changes.earlier_versions`


NO_CHANGES: BaselineDiff = {"well_at": 0, "sibling": "", "since": [], "earlier": []}


def load_history(context: Context) -> SnapshotHistory:
    """Return this node's snapshot history, empty if unreadable; needs root (PermissionError)."""
    if not context.probes.is_root():
        raise PermissionError(1, "", str(paths.SNAPSHOTS))
    with contextlib.suppress(HostError):
        return SnapshotHistory.parse(context.probes.read(str(paths.SNAPSHOTS), snapshots.MAX_BYTES))
    return SnapshotHistory()


def current_snapshot(context: Context) -> Snapshot:
    """Take a snapshot of this node, without storing it."""
    return take_snapshot(context, context.cached(load_history).latest)


def find_baseline(context: Context) -> Baseline:
    """Return the baseline that this node is compared with: its own, or a peer's."""
    if context.comparison.ignores_baseline:
        return Baseline()
    history = context.cached(load_history)
    if history.healthy_at and not context.comparison.peer:
        return Baseline(
            at=history.healthy_at,
            snapshot=history.as_of(history.healthy_at),
            passed_probes=history.passed_probes,
        )
    digest = context.comparison.peer or _read_peer_digest(context)
    if digest is None:
        return Baseline()
    return Baseline(
        at=digest.at, peer=digest.node, snapshot=digest.snapshot, passed_probes=digest.passed_probes
    )


def _read_peer_digest(context: Context) -> BaselineDigest | None:
    """Return the digest that Consul has for this node's role; None if there is none."""
    if context.spec is None:
        return None
    return BaselineDigest.parse(
        read_consul_key(context, KvKeys(context.spec.key_prefix).peer_digest(context.spec.role))
    )


def read_consul_key(context: Context, key: str) -> str:
    """Return a value from Consul's KV store; "" if there is none, or no server answers."""
    value, _ = query_consul(context, f"kv/{key}?raw&stale")
    return value if isinstance(value, str) else ""


def _diff_from_baseline(context: Context) -> BaselineDiff:
    baseline = context.cached(find_baseline)
    if not baseline.at:
        return NO_CHANGES
    current = context.cached(current_snapshot)
    diff = BaselineDiff(well_at=baseline.at, sibling=baseline.peer, since=[], earlier=[])
    if baseline.peer:
        differences = compare(baseline.snapshot, changes.comparable_part(current))
        for difference in without_implied(differences):
            diff["since"].append(changes.report_difference(difference, 0))
        return diff
    history = context.cached(load_history)
    diff["since"] = changes.changes_since(history, baseline.at, current)[:MAX_CHANGES]
    diff["earlier"] = changes.earlier_versions(history, current, context.probes.clock()["now"])
    for change in (*diff["since"], *diff["earlier"]):
        if change["subject"] == "file" and change["topic"]:
            change["package"] = _installing_package(context, change, current)
    return diff


def _installing_package(context: Context, change: ReportedChange, current: Snapshot) -> str:
    """Return the package that has this configuration file, if it was installed with the change."""
    for name, package in current.get("package", {}).items():
        is_recent = 0 <= change["at"] - package.at < INSTALLATION_S
        if is_recent and change["name"] in context.cached(_read_conffiles)(name):
            return name
    return ""


def _read_conffiles(context: Context) -> Callable[[str], list[str]]:
    """Return a function that lists a package's configuration files, and reads each list once."""
    return cache(lambda name: context.read_text(f"/var/lib/dpkg/info/{name}.conffiles").split())


CHANGES = FactSource("changes", _diff_from_baseline, is_slow=True)


# -- Probes

MAX_PROBES = 100  # of one kind
PROBE_TIMEOUT_S = 4.0
CONNECT_TIMEOUTS_S = (0.4, 1.6)  # the second attempt allows for a lost packet
MAX_ERROR_LENGTH = 200
IF_INTENDED = "if this is intended: nodeagent changes --record-baseline"


class ProbeResults(TypedDict):
    """The results of the probes of one kind, by name."""

    worked: list[str]
    failed: dict[str, str]  # the error text of each probe that was expected to pass


NO_RESULTS: ProbeResults = {"worked": [], "failed": {}}


def run_due_probes(
    context: Context, names: Iterable[str], run_all: Callable[[list[str]], Mapping[str, str]]
) -> ProbeResults:
    """Run the named probes that are due; `run_all` returns an error or "" for each."""
    expected = context.cached(find_baseline).passed_probes
    due = [name for name in names if context.comparison.runs_all_probes or name in expected]
    errors = run_all(due[:MAX_PROBES]) if due else {}
    return {
        "worked": [name for name, error_text in errors.items() if not error_text],
        "failed": {
            name: error_text
            for name, error_text in errors.items()
            if error_text and name in expected
        },
    }


def connection_errors(
    context: Context, endpoints: Mapping[str, tuple[str, int]], names: Iterable[str]
) -> dict[str, str]:
    """Connect to the named `endpoints`, each an address and a port; return an error or "" each."""

    def connect(name: str) -> str:
        for timeout_s in CONNECT_TIMEOUTS_S:
            answer = context.probes.connect(*endpoints[name], timeout_s)
            if answer == "connected":
                return ""
        return f"connect to {endpoints[name][0]}:{endpoints[name][1]}: {answer}"

    return map_concurrently(connect, names, PROBE_TIMEOUT_S * 2)


def failed_probes(facts: Facts, source: FactSource[ProbeResults]) -> dict[str, str]:
    """Return the error of each probe that succeeded in the baseline and fails now, by its name."""
    return facts.if_collected(source, NO_RESULTS)["failed"]


# -- Linking changes to findings

MAX_LINKED_CHANGES = 3  # in the evidence of one finding
MAX_SHOWN_LINES = 8  # of one changed file
_NO_LIKELY_TOPIC = "(none)"  # as the first topic: the topics after it are merely possible
_DAEMON_TOPICS = (_NO_LIKELY_TOPIC, "units", "engine", "disks", "ports", "kernel", "network")
_STORAGE_TOPICS = (_NO_LIKELY_TOPIC, "names", "network", "certificates")
#: The checks that see a symptom and not its cause, each with the topics that can cause it,
#: likeliest first. All other checks report the cause and its fix, and are linked only to changes
#: of the objects that they mention.
TOPICS_BY_CHECK: Sequence[tuple[tuple[str, ...], tuple[str, ...]]] = (
    (("use.names", "host.dns", "eng.dns", "unit.resolved"), ("names", "network", "units")),
    (("use.disks",), ("disks", "engine")),
    (("host.disk.*",), (_NO_LIKELY_TOPIC, "disks")),
    (("use.logs",), ("engine", "network", "names")),
    (("use.containers", "eng.containers"), ("containers", "disks", "engine", "network", "kernel")),
    (("use.start",), ("engine", "disks", "units", "kernel")),
    (("use.tasks",), ("swarm", "disks", "engine", "network", "kernel")),
    (("use.ports",), ("network", "containers", "kernel")),
    (("use.packages",), ("packages", "certificates", "network", "names", "time")),
    (("swarm.backups", "swarm.volumes"), _STORAGE_TOPICS),
    (("host.net.firewall", "host.net.mtu"), (_NO_LIKELY_TOPIC,)),
    (("host.clock.*",), ("time", "network")),
    (("host.net.peers", "swarm.overlay", "swarm.managers", "swarm.nodes"), ("network",)),
    (("consul.members", "consul.quorum", "consul.http", "consul.dns"), ("network",)),
    (("unit.*", "consul.container", "eng.socket", "eng.containerd", "ag.status"), _DAEMON_TOPICS),
)
_CONTAINERD_DEPENDENCIES = (
    "/var/lib/containerd/tmpmounts /etc/containerd/config.toml containerd.service"
)
#: The files and units that a daemon needs, whether or not its last log lines mention them.
_DEPENDENCIES_BY_CHECK = {
    **dict.fromkeys(("unit.consul", "consul.container"), str(paths.CONSUL_BINARY)),
    "unit.docker": "/var/lib/docker/image docker.service",
    **dict.fromkeys(("unit.containerd", "eng.containerd"), _CONTAINERD_DEPENDENCIES),
}
_SUBJECTS_WITH_NAMES = ("container", "service", "node", "link", "package", "unit")
_SUBJECTS_WITH_PORTS = ("port", "iptables", "nft")
_RESOLVED_PROCESS = "systemd-resolve"  # the kernel truncates process names to 15 characters
_PATH = re.compile(r"(?<![\w/:.])/[\w.@/-]*\w")
_ADDRESS = r"\b\d+(?:\.\d+){3}\b"
_PORT = r"(?<![\w./])\d{2,5}(?![\w.])"
_HOST = r"\b[a-z][\w-]*(?:\.[a-z][\w-]+)+"
_ADDRESS_PORT_OR_HOST = re.compile(f"{_ADDRESS}|{_PORT}|{_HOST}")
# Where a word is a host's name, even without a dot: in a URL, and in errors of Go, curl and ssh.
_HOST_IN_ERROR = re.compile(
    r"(?:://(?:\S*@)?|\blookup |resolve host(?:name)?:? )([a-z][\w.-]*\w)", re.IGNORECASE
)
_FAILED_LOOKUP = re.compile(error_texts.NO_SUCH_HOST, re.IGNORECASE)


class Likelihood(IntEnum):
    """How likely a change is to have caused a finding. The likeliest sorts first."""

    NAMED = 0  # the finding and the change name the same thing
    OF_LIKELIEST_TOPIC = 1
    POSSIBLE = 2  # of another topic, or of a kind that is mostly harmless or a side effect


@frozen_dataclass
class Suspect:
    """A change that can have caused a finding."""

    change: ReportedChange
    likelihood: Likelihood
    topic_rank: int  # the position of its topic among those of the check
    shared_keywords: int  # how many it has in common with the finding
    lines: tuple[str, ...] = ()  # the changed lines that have a host or an address of the finding


def with_changes(verdict: Verdict, facts: Facts) -> Verdict:
    """Return the verdict, with the suspected changes in the evidence of its faults.

    If a changed file is the likely cause of a fault without a known one, the fix reverts it.

    One change produces one finding: a fault in the layer `use` counts as explained if an earlier
    fault has the same likely cause.
    """
    diff = facts.known(CHANGES)
    if not diff or not diff["well_at"]:
        return verdict
    results = []
    check_by_cause: dict[str, str] = {}  # the first check that each change has made fail
    for result in verdict.results:
        finding = result.finding
        if finding is None or not result.is_fault or result.check.id == "use.aside":
            results.append(result)
            continue
        suspects = _find_suspects(result, finding, diff)
        cause = ""
        if _is_about_other_nodes(finding, facts):
            suspects = [each for each in _named(suspects) if each.change["topic"] == "swarm"]
        elif _knows_its_cause(finding):
            suspects = _named(suspects)
        elif suspects and suspects[0].likelihood != Likelihood.POSSIBLE:
            cause = suspects[0].change["sentence"] if _topics_for(result) else ""
            finding = _with_revert(finding, suspects)
        if result.check.layer == "use" and cause in check_by_cause:
            results.append(replace(result, status="explained", reason=check_by_cause[cause]))
            continue
        if cause and (result.status == "fail" or result.check.layer == "use"):
            check_by_cause.setdefault(cause, result.check.id)
        results.append(replace(result, finding=_with_suspects(finding, suspects, diff)))
    return replace(verdict, results=tuple(results))


def needs_changes(result: Result) -> bool:
    """Whether a finding needs the changes since the baseline in order to name a cause."""
    if result.finding is not None and _knows_its_cause(result.finding):
        return False
    topics = _topics_for(result)
    sees_only_symptom = bool(topics) and topics[0] != _NO_LIKELY_TOPIC
    return sees_only_symptom or result.status == "warn" or result.check.layer == "use"


def _knows_its_cause(finding: Finding) -> bool:
    return finding.is_fix_complete or bool(finding.service and finding.fix)


def _is_about_other_nodes(finding: Finding, facts: Facts) -> bool:
    """Whether a service fails on another node, where no change of this machine is the cause."""
    if finding.is_elsewhere:
        return True
    own_name = short_hostname(facts.known(HOST_NAME) or "")
    return bool(finding.service) and any(short_hostname(node) != own_name for node in finding.nodes)


def _named(suspects: Sequence[Suspect]) -> list[Suspect]:
    return [suspect for suspect in suspects if suspect.likelihood == Likelihood.NAMED]


def _find_suspects(result: Result, finding: Finding, diff: BaselineDiff) -> list[Suspect]:
    """Return the changes that may have caused a result's finding, the likeliest first."""
    names = (*finding.keywords.split(), finding.service, *finding.nodes)
    quoted_names = [f'"{name}"' for name in names]  # see _is_named_in
    finding_text = " ".join((finding.cause, *finding.evidence, finding.keywords, *quoted_names))
    topics = _topics_for(result)
    if finding.run and finding.run.worked_at:
        return _rank_changes(_changes_during(finding.run, diff), finding_text, topics)
    if finding.run:
        topics = ()  # it has never worked, so a change counts only if the error points to it
    dependencies = _DEPENDENCIES_BY_CHECK.get(result.check.id, "")
    suspects = _rank_changes(diff["since"], f"{finding_text} {dependencies}", topics)
    if result.check.layer == "unit":
        # A daemon that exits closes its ports, so a port counts only if the error mentions it.
        suspects = [
            each for each in suspects if each.change["subject"] != "port" or each.shared_keywords
        ]
    if _named(suspects):
        return suspects
    # No probe shows that a daemon could start in the baseline, or that each name could be resolved.
    latest = {change["name"]: change for change in diff["earlier"]}
    newest_first = sorted(latest.values(), key=lambda change: -change["at"])
    if result.check.layer == "unit":
        return _rank_changes(newest_first, finding_text, ())[:1] + suspects
    if "names" not in topics and _FAILED_LOOKUP.search(finding_text):
        ranked = _rank_changes(newest_first, finding_text, ("names",))
        return [each for each in ranked if each.lines][:1] + suspects
    return suspects


def _changes_during(run: FailedRun, diff: BaselineDiff) -> list[ReportedChange]:
    """Return the changes that are still in effect, from a job's last success up to its failure."""
    found = [each for each in diff["since"] if each["subject"] not in changes.VERSIONED_SUBJECTS]
    for change in diff["earlier"]:
        start, end = change.get("in_effect", (0.0, change["at"]))
        if start <= run.worked_at < end and change["at"] <= run.failed_at:
            found.append(change)
    return found


def _with_revert(finding: Finding, suspects: Sequence[Suspect]) -> Finding:
    """Return a finding that names the likeliest suspect as its cause, and offers to revert it.

    It stays as it is if its check is sure of the fix, or if the suspect is one guess of several.
    """
    first, *others = suspects
    is_guess = not first.lines
    has_rivals = is_guess and any(each.likelihood == first.likelihood for each in others)
    if has_rivals or (finding.fix and finding.confidence == "proved" and not finding.run):
        return finding
    if first.lines and not finding.is_public:
        cause = f"{first.change['name']} has changed, and since then {finding.cause}"
        finding = replace(finding, cause=cause)
    revert = reverts.revert_fix(first.change, is_guess=is_guess)
    if not revert:
        return finding
    retry = finding.run.retry if finding.run else ()
    return replace(finding, fix=tuple(dict.fromkeys((*revert, *finding.fix, *retry))))


def _with_suspects(finding: Finding, suspects: Sequence[Suspect], diff: BaselineDiff) -> Finding:
    """Return the finding with likely suspects before its own evidence, and the others after it."""
    before: list[str] = []
    after: list[str] = []
    for suspect in suspects[:MAX_LINKED_CHANGES]:
        lines = after if suspect.likelihood == Likelihood.POSSIBLE else before
        lines += _evidence(suspect, diff)
    if len(suspects) > MAX_LINKED_CHANGES:
        after.append(f"{len(suspects) - MAX_LINKED_CHANGES} more changes may have caused it")
    look = finding.look
    if any(suspect.change in diff["since"] for suspect in suspects):
        look += ("nodeagent changes",)
    return replace(finding, evidence=(*before, *finding.evidence, *after), look=look)


def _topics_for(result: Result) -> tuple[str, ...]:
    """Return the topics of the changes that can cause this result, the likeliest first."""
    if result.finding is None or result.finding.layer:
        return ()  # one of the agent's steps has named the cause
    for checks, topics in TOPICS_BY_CHECK:
        if matches_any(result.check, checks):
            return topics
    return ()


def _rank_changes(
    changes: Sequence[ReportedChange], finding_text: str, topics: Sequence[str]
) -> list[Suspect]:
    """Return the changes that may have caused a finding, the likeliest first.

    There are three criteria. Does the change mention the same port, path, address or container as
    the finding? Is it of a topic that can break what was checked? How soon after the baseline was
    it made? For the last, equally likely changes keep their order.

    A change's message is searched only for data: paths, addresses, ports, host names and the names
    of programs. Its wording does not matter.
    """
    suspects = []
    for change in changes:
        if change["is_harmless"] or _is_container_state(change):
            continue
        topic = change["topic"]
        shared = int(_is_named_in(change, finding_text))
        lines = _lines_named_in(change, finding_text) if topic in topics else ()
        if topic in topics or change["subject"] in _SUBJECTS_WITH_PORTS:
            shared += len(lines)
            if change["name"] != HOSTS_FILE:  # it says nothing about a port or a path
                shared += len(_keywords(change["sentence"]) & _keywords(finding_text))
        if shared or topic in topics:
            likelihood = _likelihood(change, topics, is_named=shared > 0)
            topic_rank = topics.index(topic) if topic in topics else len(topics)
            suspects.append(Suspect(change, likelihood, topic_rank, shared, lines))
    return sorted(
        suspects, key=lambda each: (each.likelihood, each.topic_rank, -each.shared_keywords)
    )


def _likelihood(change: ReportedChange, topics: Sequence[str], *, is_named: bool) -> Likelihood:
    subject = change["subject"]
    is_port_of_resolved = subject == "port" and _RESOLVED_PROCESS in change["sentence"]
    if subject == "resolver" or is_port_of_resolved:
        return Likelihood.POSSIBLE  # it may be the effect of a changed configuration file
    if is_named:
        return Likelihood.NAMED
    is_mostly_harmless = subject in ("container", "service", "sysctl")
    if change["topic"] in topics[:1] and not is_mostly_harmless:
        return Likelihood.OF_LIKELIEST_TOPIC
    return Likelihood.POSSIBLE


def _is_container_state(change: ReportedChange) -> bool:
    """Whether a change is to a container's state, which is a symptom, and not to a setting."""
    return change["subject"] == "container" and ": " not in change["name"]


def _keywords(text: str) -> set[str]:
    """Return the addresses, ports, host names and paths in a text."""
    return {*_ADDRESS_PORT_OR_HOST.findall(text), *_PATH.findall(text)} - {"0.0.0.0", "127.0.0.1"}


def _lines_named_in(change: ReportedChange, finding_text: str) -> tuple[str, ...]:
    """Return the changed lines of a file that have a host name or an address of the finding."""
    lines = change.get("lines", [])
    if change["name"] == HOSTS_FILE and _FAILED_LOOKUP.search(finding_text):
        lines = [line for line in lines if line.startswith("-")]  # a new line cannot cause that
    text = finding_text.lower()
    hosts = {*re.findall(f"{_ADDRESS}|{_HOST}", text), *_HOST_IN_ERROR.findall(text)}
    hosts -= {"0.0.0.0", "127.0.0.1"}
    return tuple(line for line in lines if hosts & set(re.findall(r"\w[\w.-]*", line.lower())))


def _is_named_in(change: ReportedChange, finding_text: str) -> bool:
    """Whether a finding names the changed object, its directory, or a path on that mount.

    A name made only of letters may be an ordinary word, like the packages `at` and `file`. It
    counts only after its kind (`container web`), in quotes, in a path, or as a unit's name.
    """
    name = change["name"]
    if name.startswith("/"):
        named = _PATH.findall(finding_text)
        is_above = change["topic"] == "disks" and any(path.startswith(f"{name}/") for path in named)
        is_inside = any(name.startswith(f"{path}/") for path in named if path.count("/") > 1)
        drop_in = re.search(r"/([^/]+\.service)\.d/", name)
        is_of_unit = bool(drop_in and drop_in[1] in finding_text)
        return name in named or is_above or is_inside or is_of_unit
    if change["subject"] not in _SUBJECTS_WITH_NAMES:
        return False
    object_name = name.partition(": ")[0]
    pattern = rf"(?<![\w-]){re.escape(object_name)}(?![\w-])"
    if object_name.isalpha():
        pattern = rf"(\b{change['subject']} |[/\"'`]){pattern}|{pattern}\.service\b"
    return bool(re.search(pattern, finding_text))


def _evidence(suspect: Suspect, diff: BaselineDiff) -> list[str]:
    """Return when and how something has changed, and who writes it if it is a file.

    Each changed line is an item, the likeliest first, because the laptop removes line breaks.
    """
    change = suspect.change
    lines = list(dict.fromkeys((*suspect.lines, *change.get("lines", ()))))
    summary = change.get("summary", change["sentence"]) if lines else change["sentence"]
    evidence = [f"{_when_changed(change, diff)}: {summary}"]
    for line in lines[:MAX_SHOWN_LINES]:
        evidence.append(f"{'added' if line.startswith('+') else 'removed'} line `{line[1:]}`")
    if len(lines) > MAX_SHOWN_LINES:
        evidence.append(f"{len(lines) - MAX_SHOWN_LINES} more lines have changed")
    if rewriter := reverts.describe_rewriter(change):
        evidence.append(rewriter)
    return evidence


def _when_changed(change: ReportedChange, diff: BaselineDiff) -> str:
    if diff["sibling"]:
        # The peer may have failed or been removed since it published its digest.
        return f"unlike on {diff['sibling']} when it was healthy, at {format_time(diff['well_at'])}"
    if change["at"]:
        return f"changed at {format_time(change['at'])}"
    return f"changed since {format_time(diff['well_at'])}"
