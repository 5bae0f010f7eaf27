"""Adds to each finding the changes since the baseline that explain it, and how to revert them.

Changes are ranked by three criteria. Does the change name the same port, path, address or container
as the finding? Is it of a topic that can break what was checked? How soon after the baseline, when
the node was last healthy, was it made?

A change's message is searched only for data: paths, addresses, ports, host names and the names of
programs. Its wording does not matter.

A finding about a service keeps its own advice if it has any, or if the fault is on other nodes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from nodeagent.core import paths
from nodeagent.diagnose.baseline.change_report import ReportedChange
from nodeagent.diagnose.baseline.describe_change import format_time
from nodeagent.diagnose.baseline.facts import CHANGES, BaselineDiff
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import Facts, Finding, Result, Verdict, matches_any

MAX_CHANGES = 3  # in the evidence of one finding
_ONLY_IF_NAMED = "(none)"  # as the first topic: revert only a change that the finding names
_DAEMON_TOPICS = (_ONLY_IF_NAMED, "units", "engine", "disks", "ports", "kernel", "network")
#: The checks that see a symptom and not its cause, each with the topics that can cause it,
#: likeliest first. The other checks name the cause and its fix, and only get changes to what they
#: name.
TOPICS_BY_CHECK: Sequence[tuple[tuple[str, ...], tuple[str, ...]]] = (
    (("use.names", "host.dns", "eng.dns", "unit.resolved"), ("names", "network", "units")),
    (("use.disks",), ("disks", "engine")),
    (("host.disk.*",), (_ONLY_IF_NAMED, "disks")),
    (("use.logs",), ("engine", "network", "names")),
    (("use.containers", "eng.containers"), ("containers", "disks", "engine", "network", "kernel")),
    (("use.start",), ("engine", "disks", "units", "kernel")),
    (("use.tasks",), ("swarm", "disks", "engine", "network", "kernel")),
    (("use.ports",), ("network", "containers", "kernel")),
    (("use.packages",), ("packages", "certificates", "network", "names", "time")),
    (("host.net.firewall", "host.net.mtu"), (_ONLY_IF_NAMED,)),
    (("host.clock.*",), ("time", "network")),
    (("host.net.peers", "swarm.overlay", "swarm.managers", "swarm.nodes"), ("network",)),
    (("consul.members", "consul.quorum", "consul.http", "consul.dns"), ("network",)),
    (("unit.*", "consul.container", "eng.socket", "eng.containerd", "ag.status"), _DAEMON_TOPICS),
)
_CONTAINERD_DEPENDENCIES = (
    "/var/lib/containerd/tmpmounts /etc/containerd/config.toml containerd.service"
)
#: The files and units that a daemon needs, whether or not its last log lines name them.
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


class Suspect(NamedTuple):
    """A change that can have caused a finding. They sort with the likeliest first."""

    likelihood_rank: int  # NAMED_BY_FINDING, OF_LIKELIEST_TOPIC or POSSIBLE
    topic_rank: int
    is_irreversible: bool  # no command reverts it
    negated_matches: int  # minus the number of keywords that it shares with the finding
    position: int  # in chronological order
    change: ReportedChange


NAMED_BY_FINDING = 0  # the finding and the change name the same thing
OF_LIKELIEST_TOPIC = 1
POSSIBLE = 2  # of another topic, or of a kind that is mostly harmless or a side effect


def with_changes(verdict: Verdict, facts: Facts) -> Verdict:
    """Return the verdict, with the suspected changes and their revert commands in its faults."""
    changes = facts.known(CHANGES)
    if not changes or not changes["well_at"]:
        return verdict
    results = []
    check_by_commands: dict[tuple[str, ...], str] = {}  # the first check to advise them
    for result in verdict.results:
        suspects = _find_suspects(result, changes)
        if not suspects or result.finding is None:
            results.append(result)
            continue
        if _is_about_other_nodes(result.finding, facts):
            suspects = [each for each in suspects if each.change["topic"] == "swarm"]
        if _keeps_its_fix(result.finding) or _is_about_other_nodes(result.finding, facts):
            named = [each for each in suspects if each.likelihood_rank == NAMED_BY_FINDING]
            finding = _with_suspects(result.finding, named, changes, ())
            results.append(replace(result, finding=finding))
            continue
        commands = _revert_commands(result, suspects)
        if result.check.layer == "use" and commands in check_by_commands:
            results.append(replace(result, status="explained", reason=check_by_commands[commands]))
            continue
        if commands and (result.status == "fail" or result.check.layer == "use"):
            check_by_commands.setdefault(commands, result.check.id)
        finding = _with_suspects(result.finding, suspects, changes, commands)
        results.append(replace(result, finding=finding))
    return replace(verdict, results=tuple(results))


def needs_changes(result: Result) -> bool:
    """Whether a finding needs the changes since the baseline in order to name a cause."""
    if result.finding is not None and _keeps_its_fix(result.finding):
        return False
    topics = _topics_for(result)
    sees_only_symptom = bool(topics) and topics[0] != _ONLY_IF_NAMED
    return sees_only_symptom or result.status == "warn" or result.check.layer == "use"


def _keeps_its_fix(finding: Finding) -> bool:
    return finding.is_fix_complete or bool(finding.service and finding.fix)


def _is_about_other_nodes(finding: Finding, facts: Facts) -> bool:
    """Whether a service fails on another node, where no change of this machine is the cause."""
    if finding.is_elsewhere:
        return True
    own_name = short_hostname(str(facts.get("host.name", "")))
    return bool(finding.service) and any(short_hostname(node) != own_name for node in finding.nodes)


def _find_suspects(result: Result, changes: BaselineDiff) -> list[Suspect]:
    """Return the changes that may have caused a fault, the likeliest first."""
    finding = result.finding
    if finding is None or not result.is_fault or result.check.id == "use.aside":
        return []
    names = (*finding.keywords.split(), finding.service, *finding.nodes)
    quoted_names = [f'"{name}"' for name in names]  # see _is_named_in
    finding_text = " ".join((finding.cause, *finding.evidence, *quoted_names))
    dependencies = _DEPENDENCIES_BY_CHECK.get(result.check.id, "")
    suspects = _rank_changes(
        changes["since"], f"{finding_text} {dependencies}", _topics_for(result)
    )
    is_any_named = any(suspect.likelihood_rank == NAMED_BY_FINDING for suspect in suspects)
    if result.check.layer == "unit" and not is_any_named:
        # A daemon reads its files only at its start, so a change before the baseline may show now.
        return _rank_changes(changes["earlier"][::-1], finding_text, ())[:1] + suspects
    return suspects


def _revert_commands(result: Result, suspects: Sequence[Suspect]) -> tuple[str, ...]:
    """Return the commands that revert the likeliest suspects; () if these are too uncertain."""
    topics = _topics_for(result)
    if not topics:
        return ()
    named = [suspect.change for suspect in suspects if suspect.likelihood_rank == NAMED_BY_FINDING]
    chosen = named[:MAX_CHANGES]
    if not chosen and topics[0] != _ONLY_IF_NAMED:
        first = suspects[0].change
        same_subject = [
            each.change for each in suspects if each.change["subject"] == first["subject"]
        ]
        if suspects[0].likelihood_rank == OF_LIKELIEST_TOPIC or len(same_subject) == len(suspects):
            is_replaced = first["subject"] == "route" and len(same_subject) == 2
            chosen = same_subject if is_replaced else [first]
    commands = [command for change in chosen for command in change["take_back"]]
    commands.sort(key=_revert_order)
    return tuple(dict.fromkeys(commands))


def _revert_order(command: str) -> tuple[bool, bool]:
    """Sort files first and deletions second.

    A file may say what is to be mounted, and a route can be added only when its replacement is
    gone.
    """
    reverts_file = command.startswith("nodeagent changes ")
    return not reverts_file, " del " not in command


def _with_suspects(
    finding: Finding,
    suspects: Sequence[Suspect],
    changes: BaselineDiff,
    revert_commands: tuple[str, ...],
) -> Finding:
    """Return the finding with the suspects as evidence, and `revert_commands` before its fix."""
    evidence = [_evidence_line(suspect.change, changes) for suspect in suspects[:MAX_CHANGES]]
    if len(suspects) > MAX_CHANGES:
        evidence.append(f"{len(suspects) - MAX_CHANGES} more changes may have caused it")
        finding = replace(finding, look=(*finding.look, "nodeagent changes"))
    finding = replace(finding, evidence=(*evidence, *finding.evidence))
    if not revert_commands:
        return finding
    fix = tuple(dict.fromkeys((*revert_commands, *finding.fix)))
    return replace(finding, fix=fix, confidence="likely")


def _topics_for(result: Result) -> tuple[str, ...]:
    """Return the topics of the changes that can cause this result, the likeliest first."""
    if result.finding is None or result.finding.layer:
        return ()  # one of the agent's steps has named the cause
    return next(
        (topics for names, topics in TOPICS_BY_CHECK if matches_any(result.check, names)), ()
    )


def _rank_changes(
    changes: Sequence[ReportedChange], finding_text: str, topics: Sequence[str]
) -> list[Suspect]:
    """Return the changes that may have caused what `finding_text` says, the likeliest first."""
    suspects = []
    for position, change in enumerate(changes):
        topic = change["topic"]
        matches = int(_is_named_in(change, finding_text))
        if topic in topics or change["subject"] in _SUBJECTS_WITH_PORTS:
            matches += len(_keywords(change["sentence"]) & _keywords(finding_text))
        if change["is_harmless"] or _is_container_state(change) or not (matches or topic in topics):
            continue
        topic_rank = topics.index(topic) if topic in topics else len(topics)
        likelihood_rank = _likelihood_rank(
            change, is_named=bool(matches), is_likeliest_topic=topic in topics[:1]
        )
        is_irreversible = not change["take_back"]
        suspects.append(
            Suspect(likelihood_rank, topic_rank, is_irreversible, -matches, position, change)
        )
    return sorted(suspects)


def _likelihood_rank(change: ReportedChange, *, is_named: bool, is_likeliest_topic: bool) -> int:
    """Return NAMED_BY_FINDING, OF_LIKELIEST_TOPIC or POSSIBLE for a change."""
    subject = change["subject"]
    is_port_of_resolved = subject == "port" and _RESOLVED_PROCESS in change["sentence"]
    if subject == "resolver" or is_port_of_resolved:
        return POSSIBLE  # it may be the effect of a changed configuration file
    if is_named:
        return NAMED_BY_FINDING
    is_mostly_harmless = subject in ("container", "service", "sysctl")
    return OF_LIKELIEST_TOPIC if is_likeliest_topic and not is_mostly_harmless else POSSIBLE


def _is_container_state(change: ReportedChange) -> bool:
    """Whether a change is to a container's state, which is a symptom, and not to a setting."""
    return change["subject"] == "container" and ": " not in change["name"]


def _keywords(text: str) -> set[str]:
    """Return the addresses, ports, host names and paths in a text."""
    return {*_ADDRESS_PORT_OR_HOST.findall(text), *_PATH.findall(text)} - {"0.0.0.0", "127.0.0.1"}


def _is_named_in(change: ReportedChange, finding_text: str) -> bool:
    """Whether a finding names the changed object, its directory, or a path on that mount.

    A name that has only letters may be an ordinary word, as those of the packages `at` and `file`
    are. It counts only after its kind (`container web`), in quotes, in a path, or as a unit's name.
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


def _evidence_line(change: ReportedChange, changes: BaselineDiff) -> str:
    if changes["sibling"]:
        return f"unlike on {changes['sibling']}, which is healthy: {change['sentence']}"
    when = (
        f"at {format_time(change['at'])}"
        if change["at"]
        else f"since {format_time(changes['well_at'])}"
    )
    return f"changed {when}: {change['sentence']}"
