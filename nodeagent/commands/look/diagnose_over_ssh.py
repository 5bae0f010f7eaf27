"""The verb `diagnose` with a cluster's directory: all nodes with one answer, or one node."""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from nodeagent.commands.arguments.cluster_argument import open_cluster
from nodeagent.commands.arguments.node_or_cluster import refuse_options
from nodeagent.core.errors import HostError

if TYPE_CHECKING:
    from nodeagent.laptop.machines.machine_list import Target
    from nodeagent.laptop.ssh.cluster import RemoteCluster
    from nodeagent.machine.model import JsonObject
    from nodeagent.shared.findings import Outcome
    from nodeagent.shared.reports.diagnose_report import ServiceVerdict, Terminal

INTERVAL_S = 5.0  # between two diagnoses with --wait; each one runs on every node


def diagnose_over_ssh(arguments: argparse.Namespace) -> Outcome:
    """Print the report, and return its outcome.

    With `--wait` the waiting is done here and not on the nodes, so that a machine may reboot.
    """
    refuse_options(
        {"--like": arguments.like, "--bundle": arguments.bundle, "--facts": arguments.facts},
        "does not work over SSH: leave out the cluster's directory, and run it on the node",
    )
    cluster = open_cluster(arguments.directory)
    if arguments.node is None:
        return _diagnose_cluster(arguments, cluster)
    return _diagnose_node(arguments, cluster, cluster.machine(arguments.node))


def _diagnose_cluster(arguments: argparse.Namespace, cluster: RemoteCluster) -> Outcome:
    from nodeagent.laptop import diagnose
    from nodeagent.laptop.diagnose import judge_cluster, judge_cluster_service
    from nodeagent.laptop.ssh.cluster import command_here

    progress = _Progress(is_shown=arguments.wait)
    for _ in _attempts(arguments, cluster):
        began = cluster.clock.monotonic()
        reports = diagnose.diagnose_all(cluster, options=_node_options(arguments))
        took_s = cluster.clock.monotonic() - began
        if arguments.service is None:
            verdict = judge_cluster(reports, with_notes=arguments.all)
        else:
            reports = diagnose.with_servers_advice(cluster, reports, arguments.service)
            verdict = judge_cluster_service(reports, arguments.service)
        if verdict.outcome == "ok":
            break
        progress.show(diagnose.headline(verdict))

    if arguments.json:
        print(json.dumps(diagnose.as_json(verdict, took_s), indent=2))
        return verdict.outcome
    command = command_here(cluster, "diagnose", *filter(None, [arguments.service]))
    text = diagnose.as_text(verdict, _terminal(), took_s, is_all=arguments.all, command=command)
    sys.stdout.write(text)
    return verdict.outcome


def _diagnose_node(
    arguments: argparse.Namespace, cluster: RemoteCluster, machine: Target
) -> Outcome:
    """Raises HostError if the node gives no report in the last attempt."""
    from nodeagent.laptop import diagnose
    from nodeagent.laptop.ssh.cluster import command_here
    from nodeagent.shared.reports import diagnose_report

    progress = _Progress(is_shown=arguments.wait)
    answer: diagnose.NodeReport | HostError
    for _ in _attempts(arguments, cluster):
        try:
            answer = diagnose.diagnose_node(cluster, machine, options=_node_options(arguments))
        except HostError as error:
            answer = error
            progress.show(str(error))
            continue
        outcome, message = answer.verdict.outcome, diagnose_report.headline(answer.verdict)
        if arguments.service is not None:
            service_verdict = answer.about(arguments.service)
            outcome, message = service_verdict.outcome, service_verdict.headline
        if outcome == "ok":
            break
        progress.show(message)
    if isinstance(answer, HostError):
        raise answer
    if arguments.service is not None:
        location = diagnose.fix_location([machine])
        print_service_verdict(arguments, service_verdict, answer.data, location)
        return outcome

    if arguments.json:
        print(json.dumps(answer.data, indent=2))
        return answer.verdict.outcome
    terminal = _terminal()
    text = diagnose_report.as_text(
        answer.verdict,
        terminal.columns,
        answer.took_s,
        is_all=arguments.all,
        paint=terminal.paint,
        command=command_here(cluster, "diagnose", "--node", machine.name),
        fix_location=diagnose.fix_location([machine]),
        fix_columns=terminal.fix_columns,
    )
    sys.stdout.write(text)
    return answer.verdict.outcome


def print_service_verdict(
    arguments: argparse.Namespace,
    verdict: ServiceVerdict,
    node_report: JsonObject,
    fix_location: str = "",
) -> None:
    """Print what one node, this one or another, says about a service."""
    if arguments.json:
        print(json.dumps(verdict.in_json(node_report), indent=2))
    else:
        sys.stdout.write(verdict.as_text(_terminal(), fix_location))


def _node_options(arguments: argparse.Namespace) -> list[str]:
    """Return the options that decide what a node checks. The others are applied here."""
    options = [f"--only={name}" for name in arguments.only]
    if arguments.deep:
        options.append("--deep")
    return options


def _attempts(arguments: argparse.Namespace, cluster: RemoteCluster) -> Iterator[float]:
    from nodeagent.machine import polling

    timeout_s = (arguments.timeout or math.inf) if arguments.wait else 0.0
    return polling.attempts(cluster.clock, interval_s=INTERVAL_S, timeout_s=timeout_s)


def _terminal() -> Terminal:
    from nodeagent.core.wrap_text import columns, fix_columns
    from nodeagent.machine.terminal import has_colours
    from nodeagent.shared.reports.diagnose_report import Paint, Terminal

    return Terminal(columns(), Paint(is_on=has_colours()), fix_columns())


class _Progress:
    """Prints each new verdict on standard error, while `--wait` goes on."""

    def __init__(self, *, is_shown: bool) -> None:
        self._is_shown = is_shown
        self._last_message = ""

    def show(self, message: str) -> None:
        if self._is_shown and message != self._last_message:
            print(message, file=sys.stderr, flush=True)
        self._last_message = message
