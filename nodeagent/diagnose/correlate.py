"""Adds to each finding the change that explains it, and the commands that take it back.

A change explains a finding the better, the more it is about the same: it names the same port, path,
address or container; it is of a topic that can break what was checked; it was made nearest to when
the node was last well.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from nodeagent import paths
from nodeagent.diagnose.baseline.change_report import Change
from nodeagent.diagnose.baseline.describe_change import date
from nodeagent.diagnose.facts.baseline_diff import CHANGES, Changes
from nodeagent.diagnose.findings import Facts, Finding, Result, Verdict, matches_any

MAX_CHANGES = 3  # in the evidence of one finding
_IF_NAMED = "(none)"  # as the first topic: only a change that the finding names is taken back
_DAEMON = (_IF_NAMED, "units", "engine", "disks", "ports", "kernel", "network")
#: The checks that see a sign and not its cause, and the topics that can cause it, likeliest first.
#: The others name the cause and know what to do: they only get changes to what they name.
TOPICS: Sequence[tuple[tuple[str, ...], tuple[str, ...]]] = (
    (("use.names", "host.dns", "eng.dns", "unit.resolved"), ("names", "network", "units")),
    (("use.disks",), ("disks", "engine")),
    (("host.disk.*",), (_IF_NAMED, "disks")),
    (("use.logs",), ("engine", "network", "names")),
    (("use.containers", "eng.containers"), ("containers", "disks", "engine", "network", "kernel")),
    (("use.tasks",), ("swarm", "disks", "engine", "network", "kernel")),
    (("use.ports",), ("network", "containers", "kernel")),
    (("use.packages",), ("packages", "certificates", "network", "names", "time")),
    (("host.net.firewall", "host.net.mtu"), (_IF_NAMED,)),
    (("host.clock.*",), ("time", "network")),
    (("host.net.peers", "swarm.overlay", "swarm.managers", "swarm.nodes"), ("network",)),
    (("consul.members", "consul.quorum", "consul.http", "consul.dns"), ("network",)),
    (("unit.*", "consul.container", "eng.socket", "eng.containerd", "ag.status"), _DAEMON),
)
_CONTAINERD = "/var/lib/containerd/tmpmounts /etc/containerd/config.toml containerd.service"
#: What a daemon needs, whether or not its last words name it.
_PLACES = {
    **dict.fromkeys(("unit.consul", "consul.container"), str(paths.CONSUL_BINARY)),
    "unit.docker": "/var/lib/docker/image docker.service",
    **dict.fromkeys(("unit.containerd", "eng.containerd"), _CONTAINERD),
}
_NAMED = ("container", "service", "node", "link", "package", "unit")  # subjects
_WITH_PORTS = ("port", "iptables", "nft")
_PATH = re.compile(r"(?<![\w/:.])/[\w.@/-]*\w")
_ADDRESS = r"\b\d+(?:\.\d+){3}\b"
_PORT = r"(?<![\w./])\d{2,5}(?![\w.])"
_HOST = r"\b[a-z][\w-]*(?:\.[a-z][\w-]+)+"
_MARK = re.compile(f"{_ADDRESS}|{_PORT}|{_HOST}")
# Advice that only looks for the cause, or goes round it.
_NEEDLESS = re.compile(
    r"#|dig|du |getent|journalctl|less|resolvectl dns$|docker (logs|service ps|network create)"
)


class Suspect(NamedTuple):
    """A change that can have caused a finding. They sort with the likeliest first."""

    doubt: int  # one of the three below
    topic_rank: int
    is_final: bool  # no command takes it back
    fewer_marks: int
    position: int  # in time
    change: Change


NAMED = 0  # the finding names something that the change does
OF_THE_TOPIC = 1  # it is of the likeliest topic
POSSIBLE = 2  # it is of another one; or most of its kind are harmless, or follow from others


def with_changes(verdict: Verdict, facts: Facts) -> Verdict:
    """Return the same verdict, in which what counts is explained as far as changes do that."""
    changes = facts.known(CHANGES)
    if not changes or not changes["well_at"]:
        return verdict
    results = []
    taken_back: dict[tuple[str, ...], str] = {}  # the check that advises these commands
    for result in verdict.results:
        suspects = _suspects_of(result, changes)
        if not suspects or result.finding is None:
            results.append(result)
            continue
        commands = _way_back(result, suspects)
        if result.check.layer == "use" and commands in taken_back:
            results.append(replace(result, status="explained", reason=taken_back[commands]))
            continue
        if commands and (result.status == "fail" or result.check.layer == "use"):
            taken_back.setdefault(commands, result.check.id)
        finding = _explained(result.finding, suspects, changes, commands)
        results.append(replace(result, finding=finding))
    return replace(verdict, results=tuple(results))


def needs_changes(result: Result) -> bool:
    """Whether a finding names no cause without them."""
    topics = _topics(result)
    sees_a_sign = bool(topics) and topics[0] != _IF_NAMED
    return sees_a_sign or result.status == "warn" or result.check.layer == "use"


def _suspects_of(result: Result, changes: Changes) -> list[Suspect]:
    finding = result.finding
    if finding is None or not result.is_wrong or result.check.id == "use.aside":
        return []
    words = " ".join((finding.cause, *finding.evidence, finding.marks))
    needs = _PLACES.get(result.check.id, "")
    suspects = _suspects(changes["since"], f"{words} {needs}", _topics(result))
    if result.check.layer == "unit" and all(suspect.doubt != NAMED for suspect in suspects):
        return _suspects(changes["earlier"][::-1], words, ())[:1] + suspects  # read at its start
    return suspects


def _way_back(result: Result, suspects: Sequence[Suspect]) -> tuple[str, ...]:
    """Return the commands that take the likeliest suspects back; none where these are doubtful."""
    topics = _topics(result)
    if not topics:
        return ()
    chosen = [suspect.change for suspect in suspects if suspect.doubt == NAMED][:MAX_CHANGES]
    if not chosen and topics[0] != _IF_NAMED:
        first = suspects[0].change
        alike = [each.change for each in suspects if each.change["subject"] == first["subject"]]
        if suspects[0].doubt == OF_THE_TOPIC or len(alike) == len(suspects):
            is_replaced = first["subject"] == "route" and len(alike) == 2
            chosen = alike if is_replaced else [first]
    commands = [command for change in chosen for command in change["take_back"]]
    # A file may say what is mounted, and a route is added only where no other is in its way.
    commands.sort(key=lambda command: ("--take-back" not in command, " del " not in command))
    return tuple(dict.fromkeys(commands))


def _explained(
    finding: Finding, suspects: Sequence[Suspect], changes: Changes, way_back: tuple[str, ...]
) -> Finding:
    """Return a finding with the suspects as evidence, and the way back before its own advice."""
    evidence = [_told(suspect.change, changes) for suspect in suspects[:MAX_CHANGES]]
    if len(suspects) > MAX_CHANGES:
        evidence.append(f"{len(suspects) - MAX_CHANGES} more changes: nodeagent changes")
    finding = replace(finding, evidence=(*evidence, *finding.evidence))
    if not way_back:
        return finding
    rest = [command for command in finding.fix if not _NEEDLESS.match(command)]
    return replace(finding, fix=tuple(dict.fromkeys((*way_back, *rest))), confidence="likely")


def _topics(result: Result) -> tuple[str, ...]:
    if result.finding is None or result.finding.layer:
        return ()  # one of the agent's steps has said why
    return next((topics for names, topics in TOPICS if matches_any(result.check, names)), ())


def _suspects(changes: Sequence[Change], words: str, topics: Sequence[str]) -> list[Suspect]:
    """Return the changes that can have caused what these words say, the likeliest first."""
    suspects = []
    for position, change in enumerate(changes):
        topic = change["topic"]
        shared = _names_it(change, words)
        if topic in topics or change["subject"] in _WITH_PORTS:
            shared += len(_marks(change["sentence"]) & _marks(words))
        if change["is_harmless"] or _is_effect(change) or not (shared or topic in topics):
            continue
        topic_rank = topics.index(topic) if topic in topics else len(topics)
        doubt = _doubt(change, is_named=bool(shared), is_of_the_topic=topic in topics[:1])
        is_final = not change["take_back"]
        suspects.append(Suspect(doubt, topic_rank, is_final, -shared, position, change))
    return sorted(suspects)


def _doubt(change: Change, *, is_named: bool, is_of_the_topic: bool) -> int:
    subject = change["subject"]
    if subject == "resolver" or (subject == "port" and "systemd-resolve" in change["sentence"]):
        return POSSIBLE  # a file may have said so
    if is_named:
        return NAMED
    is_mostly_harmless = subject in ("container", "service", "sysctl")
    return OF_THE_TOPIC if is_of_the_topic and not is_mostly_harmless else POSSIBLE


def _is_effect(change: Change) -> bool:
    """Whether it is how a container stands, which is what findings are about."""
    return change["subject"] == "container" and ": " not in change["name"]


def _marks(text: str) -> set[str]:
    return {*_MARK.findall(text), *_PATH.findall(text)} - {"0.0.0.0", "127.0.0.1"}


def _names_it(change: Change, words: str) -> int:
    """Return 1 if a finding names what was changed, its directory, or what is on it; else 0."""
    name = change["name"]
    if name.startswith("/"):
        named = _PATH.findall(words)
        is_above = change["topic"] == "disks" and any(path.startswith(f"{name}/") for path in named)
        is_inside = any(name.startswith(f"{path}/") for path in named if path.count("/") > 1)
        drop_in = re.search(r"/([^/]+\.service)\.d/", name)
        is_of_unit = bool(drop_in and drop_in[1] in words)
        return int(name in named or is_above or is_inside or is_of_unit)
    if change["subject"] not in _NAMED:
        return 0
    owner = re.escape(name.partition(": ")[0])
    return int(bool(re.search(rf"(?<![\w-]){owner}(?![\w-])", words)))


def _told(change: Change, changes: Changes) -> str:
    if changes["sibling"]:
        return f"unlike on {changes['sibling']}, which is well: {change['sentence']}"
    when = f"at {date(change['at'])}" if change["at"] else f"since {date(changes['well_at'])}"
    return f"changed {when}: {change['sentence']}"
