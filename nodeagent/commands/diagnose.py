"""The command `diagnose`: find out why a node, a cluster or a service misbehaves.

It changes nothing. The work is done in `diagnose/`, in two phases: facts are collected, and then
checks judge them. `--bundle` saves the facts to a file, and `--facts` judges such a file on any
other machine.

With a cluster directory, the command runs itself on the nodes over SSH, and combines their reports.

The agent also runs this command when its node makes no progress (agent/loop.py).
"""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_installation, require_linux, seconds
from nodeagent.commands.changes import add_like_option, read_digest
from nodeagent.commands.cluster_argument import (
    READ_CLUSTER_STATUS,
    add_found_cluster_argument,
    add_node_option,
    check_node_option,
    is_cluster_directory,
    is_node,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, UsageError

if TYPE_CHECKING:
    from nodeagent.laptop.machines.machine_list import Target
    from nodeagent.laptop.ssh.cluster import RemoteCluster
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.protocols import Clock
    from nodeagent.shared.findings import Facts, Outcome, Verdict
    from nodeagent.shared.reports.diagnose_report import ServiceVerdict, Terminal


EXIT_CODES: Mapping[Outcome, Exit] = {
    "ok": Exit.OK,
    "converging": Exit.OK,
    "fail": Exit.BLOCKED,
    "warn": Exit.WARNINGS,
    "incomplete": Exit.INCOMPLETE,
}
INTERVAL_S = 2.0  # between two diagnoses with --wait
CLUSTER_INTERVAL_S = 5.0  # the same over SSH, where each diagnosis runs on every node


class _Wait:
    """Repeats a diagnosis for `--wait`, and prints each new verdict on standard error."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        is_asked = arguments.wait and not arguments.facts  # the facts in a file do not change
        self._timeout_s = (arguments.timeout or math.inf) if is_asked else 0.0
        self._last_message = ""

    def attempts(self, clock: Clock, interval_s: float) -> Iterator[float]:
        from nodeagent.machine import polling

        return polling.attempts(clock, interval_s=interval_s, timeout_s=self._timeout_s)

    def is_over_on_node(self, verdict: Verdict, service: ServiceVerdict | None) -> bool:
        from nodeagent.shared.reports.diagnose_report import headline

        message = service.headline if service else headline(verdict)
        return self.is_over((service or verdict).outcome, message, service)

    def is_over(self, outcome: Outcome, message: str, service: ServiceVerdict | None) -> bool:
        """Whether all is healthy, or a failed update is explained; otherwise print `message`."""
        final = ("ok", "fail", "warn") if service and service.has_failed_update else ("ok",)
        if outcome in final:
            return True
        if self._timeout_s and message != self._last_message:
            print(message, file=sys.stderr, flush=True)
        self._last_message = message
        return False


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "diagnose",
        run,
        example="nodeagent diagnose demo",
    )
    # Not a Path, which would drop the slash of `./NAME`.
    local_options = ("--facts", "--bundle", "--list", "--explain")
    add_found_cluster_argument(parser, "omit it on a node", kind=str, unless=local_options)
    parser.add_argument(
        "service", metavar="SERVICE", nargs="?", help="diagnose only this service or stack"
    )
    add_node_option(parser, "show only this node's report (default: all nodes)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--all", action="store_true", help="show all findings, including informational ones"
    )
    parser.add_argument(
        "--deep", action="store_true", help="test overlay networks more thoroughly, for up to 30 s"
    )
    add_like_option(parser)
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="ID",
        help=(
            "run only these checks, such as host.dns, 'consul.*' or the layer swarm; can be "
            "repeated"
        ),
    )
    parser.add_argument("--list", action="store_true", help="list all checks")
    parser.add_argument(
        "--explain", metavar="ID", help="explain a check, and what to do if it fails"
    )
    parser.add_argument("--wait", action="store_true", help="repeat until everything is healthy")
    about = "with --wait: give up after S seconds"
    parser.add_argument("--timeout", type=seconds, metavar="S", help=about)
    parser.add_argument(
        "--fail-on",
        choices=("warn", "fail"),
        default="fail",
        help="the lowest severity that results in exit code 3 (default: fail)",
    )
    parser.add_argument(
        "--bundle",
        type=Path,
        metavar="FILE",
        help=(
            "save the collected facts, with secrets redacted, to diagnose them elsewhere; - for "
            "stdout"
        ),
    )
    parser.add_argument(
        "--facts",
        type=Path,
        metavar="FILE",
        help="diagnose a saved bundle instead of this machine; - for stdin",
    )
    about = "with --bundle: include application logs, which may be confidential"
    parser.add_argument("--with-logs", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return the exit code: 0, 3 (fail), 4 (warnings) or 5 (incomplete).

    Raises UsageError when a check or a service does not exist, or a bundle cannot be read.
    """
    _tell_cluster_from_service(arguments)
    check_node_option(arguments)
    if arguments.service is not None:
        refuse_options({"--only": arguments.only}, "cannot be combined with SERVICE")
    if arguments.timeout and not arguments.wait:
        raise UsageError("--timeout is the limit of --wait: add that")
    if arguments.with_logs and not arguments.bundle:
        raise UsageError("--with-logs puts applications' logs into a bundle: add --bundle FILE")
    _refuse_unknown_checks(arguments)
    if arguments.explain or arguments.list:
        _print_checks(arguments)
        return Exit.OK
    if arguments.directory is not None:
        return _exit_code(arguments, _diagnose_over_ssh(arguments))
    if not _may_run_without_installation(arguments):
        require_installation("diagnose")

    # Write no files, not even bytecode on a new node whose program is not compiled yet.
    sys.dont_write_bytecode = True
    facts, verdict, service_verdict, took_s = _collect_and_judge(arguments)
    if arguments.bundle:
        from nodeagent.commands.private_files import keep_private
        from nodeagent.diagnose import bundle

        keep_private(arguments.bundle)
        bundle.write(
            arguments.bundle, facts, took_s, only=arguments.only, with_logs=arguments.with_logs
        )
        if arguments.bundle == Path("-"):  # it is on standard output, and nothing may follow it
            return _exit_code(arguments, (service_verdict or verdict).outcome)
    data = _as_json(facts, verdict, took_s) if arguments.json else {}
    _print_report(arguments, verdict, service_verdict, data, took_s)
    return _exit_code(arguments, (service_verdict or verdict).outcome)


def _may_run_without_installation(arguments: argparse.Namespace) -> bool:
    """Whether the user means this machine, and has not just forgotten the cluster directory.

    After a boot with cloud-init, the checks explain why the user-data installed nothing.
    """
    options = (arguments.facts, arguments.bundle, arguments.only, arguments.json, arguments.wait)
    return any(options) or is_node() or os.path.exists(paths.CLOUD_INIT_ENABLED)


def _tell_cluster_from_service(arguments: argparse.Namespace) -> None:
    """Treat a single argument as a service, unless it can only have been meant as a directory."""
    word = arguments.directory
    if word is None:
        return
    is_directory = "/" in word or word in (".", "..") or is_cluster_directory(Path(word))
    has_services = is_node() or arguments.facts is not None
    if arguments.service is None and not is_directory and has_services:
        arguments.directory, arguments.service = None, word
    else:
        arguments.directory = Path(word)
    if arguments.service == "":
        raise UsageError("the name of the service is empty")


def _exit_code(arguments: argparse.Namespace, outcome: Outcome) -> Exit:
    if outcome == "warn" and arguments.fail_on == "warn":
        return Exit.BLOCKED
    if outcome == "converging" and arguments.wait and arguments.service:  # it is not up in time
        return Exit.WAITING
    return EXIT_CODES[outcome]


def _refuse_unknown_checks(arguments: argparse.Namespace) -> None:
    names = [*arguments.only]
    if arguments.explain:
        names.append(arguments.explain)
    for name in names:
        from nodeagent.diagnose import diagnose

        if not diagnose.find_checks(name):
            raise UsageError(f"no check is called {name!r} ({diagnose.suggest_name(name)})")


def _print_checks(arguments: argparse.Namespace) -> None:
    """Print the pages of the checks that match --explain, or the list of all checks."""
    from nodeagent.diagnose import diagnose

    if arguments.explain:
        for check in diagnose.find_checks(arguments.explain):
            sys.stdout.write(diagnose.check_page(check))
    elif arguments.json:
        print(json.dumps(diagnose.check_list_as_json(), indent=2))
    else:
        sys.stdout.write(diagnose.check_list())


# -- On this node


def _collect_and_judge(
    arguments: argparse.Namespace,
) -> tuple[Facts, Verdict, ServiceVerdict | None, float]:
    """Collect facts and judge them; with `--wait`, until the node is healthy or time runs out.

    Return the last facts, the node's verdict, the service's verdict, and the seconds that the last
    diagnosis took. While waiting, print each new verdict on standard error.
    """
    from nodeagent.machine.probes.container import ContainerProbe

    # Start it first: the remaining imports take about as long as the probe's container.
    container_probe = None if arguments.facts else ContainerProbe()

    from nodeagent.diagnose import diagnose
    from nodeagent.diagnose.collect import Comparison, Context
    from nodeagent.diagnose.steps import query_step_states
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.probes.local_probes import LocalProbes

    bundled_facts = None
    if arguments.facts:
        from nodeagent.diagnose import bundle

        bundled_facts = bundle.read(arguments.facts)  # only once, since the file may be a pipe
    else:
        require_linux("diagnose")
    comparison = Comparison(peer=read_digest(arguments.like) if arguments.like else None)
    wait = _Wait(arguments)

    def diagnose_once() -> tuple[Facts, Verdict]:
        facts = bundled_facts
        if facts is None:
            context = Context(
                LocalProbes(container_probe),
                is_deep=arguments.deep,
                is_about_service=bool(arguments.service),
                ask_steps=query_step_states,
                comparison=comparison,
            )
            # Another fault must not end the wait for the facts about a service.
            wait_for_all = bool(arguments.bundle or arguments.service)
            facts = diagnose.collect_facts(context, only=arguments.only, wait_for_all=wait_for_all)
        return facts, diagnose.diagnose(facts, only=arguments.only)

    for _ in wait.attempts(SystemClock(), INTERVAL_S):
        began = time.monotonic()
        if bundled_facts is None:
            is_root = LocalProbes().is_root()
            facts, verdict = diagnose.diagnose_until_stable(
                diagnose_once, LocalFiles(), is_root=is_root
            )
        else:
            facts, verdict = diagnose_once()
        service_verdict = None
        if arguments.service is not None:
            service_verdict = _judge_service(arguments.service, facts, verdict)
            service_verdict = _with_task_nodes(arguments, service_verdict, verdict)
        if wait.is_over_on_node(verdict, service_verdict):
            break
    return facts, verdict, service_verdict, time.monotonic() - began


def _known_services(facts: Facts) -> JsonObject:
    from nodeagent.diagnose.services.tasks import NO_SERVICES, SERVICES

    services = facts.sources.get(SERVICES.name)
    if not isinstance(services, dict):  # not known, or from a damaged bundle
        services = dict(NO_SERVICES)
    return {"is_manager": services.get("is_manager"), "known": services.get("known")}


def _as_json(facts: Facts, verdict: Verdict, took_s: float) -> JsonObject:
    """Return the report, with the services from which `diagnose CLUSTER SERVICE` selects."""
    from nodeagent.shared.reports import diagnose_report

    return diagnose_report.as_json(verdict, facts, took_s) | {"services": _known_services(facts)}


def _judge_service(word: str, facts: Facts, verdict: Verdict) -> ServiceVerdict:
    from nodeagent.core import json_records
    from nodeagent.shared.reports.diagnose_report import ServiceList, judge_service

    try:
        services = json_records.from_json(ServiceList, _known_services(facts))
    except ValueError:  # the facts are from a damaged bundle
        services = ServiceList()
    return judge_service(verdict, services, word)


def _with_task_nodes(
    arguments: argparse.Namespace, own: ServiceVerdict, verdict: Verdict
) -> ServiceVerdict:
    """On a server, add reports from the nodes of the service's tasks and unreachable peers."""
    if not own.is_from_manager:
        return own
    if arguments.facts:
        return replace(own, not_examined="its containers on other nodes")
    from nodeagent.diagnose.services.task_nodes import with_peers_listeners, with_task_nodes
    from nodeagent.machine.local_host import local_host
    from nodeagent.shared.records.kv_keys import KvKeys
    from nodeagent.spec.spec import Spec, load

    host, keys = local_host(), KvKeys(load(paths.SPEC, Spec).key_prefix)
    if own.outcome in ("ok", "warn"):  # else this server has found the failure itself
        checks = {result.check.id: result.check for result in verdict.results}
        own = with_task_nodes(own, checks, host, keys)
    return with_peers_listeners(own, host, keys)


# -- Over SSH


def _diagnose_over_ssh(arguments: argparse.Namespace) -> Outcome:
    """Print the report, and return its outcome.

    With `--wait` the waiting is done here and not on the nodes, so that a machine may reboot.
    """
    refuse_options(
        {"--like": arguments.like, "--bundle": arguments.bundle, "--facts": arguments.facts},
        "does not work over SSH: leave out the cluster directory, and run it on the node",
    )
    if arguments.node is None:
        cluster = open_cluster(arguments.directory, READ_CLUSTER_STATUS, needs_all=True)
        return _diagnose_cluster(arguments, cluster)
    cluster = open_cluster(arguments.directory)
    return _diagnose_node(arguments, cluster, cluster.machine(arguments.node))


def _diagnose_cluster(arguments: argparse.Namespace, cluster: RemoteCluster) -> Outcome:
    from nodeagent.laptop import diagnose

    wait = _Wait(arguments)
    for _ in wait.attempts(cluster.clock, CLUSTER_INTERVAL_S):
        began = cluster.clock.monotonic()
        reports = diagnose.diagnose_all(cluster, options=_node_options(arguments))
        took_s = cluster.clock.monotonic() - began
        if arguments.service is None:
            verdict = diagnose.judge_cluster(reports, with_notes=arguments.all)
        else:
            reports = diagnose.with_servers_advice(cluster, reports, arguments.service)
            verdict = diagnose.judge_cluster_service(reports, arguments.service)
        if wait.is_over(verdict.outcome, diagnose.headline(verdict), verdict.service):
            break

    if arguments.json:
        print(json.dumps(diagnose.as_json(verdict, took_s), indent=2))
        return verdict.outcome
    command = shell_command(
        "nodeagent", "diagnose", cluster.directory.path, *filter(None, [arguments.service])
    )
    text = diagnose.as_text(verdict, _terminal(), took_s, is_all=arguments.all, command=command)
    sys.stdout.write(text)
    return verdict.outcome


def explain_service(cluster: RemoteCluster, word: str) -> str:
    """Print and return the faults of a service or stack that a command has given up on."""
    from nodeagent.laptop import diagnose

    began = cluster.clock.monotonic()
    reports = diagnose.diagnose_all(cluster, options=())
    took_s = cluster.clock.monotonic() - began
    reports = diagnose.with_servers_advice(cluster, reports, word)
    verdict = diagnose.judge_cluster_service(diagnose.for_failed_command(reports), word)
    if verdict.outcome not in ("fail", "warn"):
        return ""
    command = shell_command("nodeagent", "diagnose", cluster.directory.path, word)
    text = diagnose.as_text(verdict, _terminal(), took_s, is_all=False, command=command)
    sys.stdout.write(text)
    return text


def _diagnose_node(
    arguments: argparse.Namespace, cluster: RemoteCluster, machine: Target
) -> Outcome:
    """Raises HostError if the node gives no report in the last attempt."""
    from nodeagent.laptop import diagnose

    wait, options = _Wait(arguments), _node_options(arguments)
    answer: diagnose.NodeReport | HostError
    for _ in wait.attempts(cluster.clock, CLUSTER_INTERVAL_S):
        try:
            answer = diagnose.diagnose_node(cluster, machine, options=options)
            if arguments.service:
                answer = diagnose.with_service_notes(cluster, machine, answer, arguments.service)
        except HostError as error:
            answer = error
            wait.is_over("incomplete", str(error), None)
            continue
        service = answer.about(arguments.service) if arguments.service else None
        if wait.is_over_on_node(answer.verdict, service):
            break
    if isinstance(answer, HostError):
        raise answer
    command = shell_command("nodeagent", "diagnose", cluster.directory.path, "--node", machine.name)
    location = diagnose.fix_location([machine])
    _print_report(arguments, answer.verdict, service, answer.data, answer.took_s, command, location)
    return (service or answer.verdict).outcome


def _node_options(arguments: argparse.Namespace) -> list[str]:
    """Return the options that decide what a node checks. All other options apply locally."""
    options = [f"--only={name}" for name in arguments.only]
    if arguments.deep:
        options.append("--deep")
    return options


# -- Output


def _print_report(
    arguments: argparse.Namespace,
    verdict: Verdict,
    service: ServiceVerdict | None,
    data: JsonObject,
    took_s: float,
    command: str = "nodeagent diagnose",
    fix_location: str = "",
) -> None:
    """Print one node's report about itself or about a service."""
    from nodeagent.shared.reports import diagnose_report

    terminal = _terminal()
    if arguments.json:
        text = json.dumps(service.in_json(data) if service else data, indent=2) + "\n"
    elif service:
        text = service.as_text(terminal, fix_location)
    else:
        text = diagnose_report.as_text(
            verdict,
            terminal.columns,
            took_s,
            is_all=arguments.all,
            paint=terminal.paint,
            command=command,
            fix_location=fix_location,
            fix_columns=terminal.fix_columns,
        )
    sys.stdout.write(text)


def _terminal() -> Terminal:
    from nodeagent.core.wrap_text import columns, fix_columns
    from nodeagent.machine.terminal import has_colours
    from nodeagent.shared.reports.diagnose_report import Paint, Terminal

    return Terminal(columns(), Paint(is_on=has_colours()), fix_columns())
