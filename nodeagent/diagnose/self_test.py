"""A node's self-test: one container starts, signals its child, resolves a name and reaches a node.

The node also sends the other nodes a packet of full size.

The agent starts it in a transient unit (agent/features/self_test.py), and `bootstrap` runs it over
SSH. If the container fails, `diagnose` runs it again and finds the cause, so a brief disturbance is
not reported.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.wrap_text import wrap_paragraph
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network.packet_size import find_narrow_paths
from nodeagent.diagnose.network.peers import known_peers
from nodeagent.diagnose.use import network
from nodeagent.machine import polling
from nodeagent.machine.model import short_hostname
from nodeagent.machine.probes.protocol import ContainerRun, Probes
from nodeagent.machine.protocols import Clock, Files
from nodeagent.shared.findings import Facts, Finding, Result
from nodeagent.shared.records.self_test_records import FAILED, Conditions, SelfTest

log = logging.getLogger(__name__)

TIMEOUT_FACTOR = 3.0  # multiplies the probes' timeouts: a new node is busy
TESTED = ("host.net.size", "use.start", "use.network")  # the checks that repeat the test
CAUSES = ("host.net.firewall", "host.sysctl", "host.kernel.*", "host.disk.*", "eng.*", *TESTED)
LOGIN_COLUMNS = 80
WAIT_S = 90.0
LOCK_INTERVAL_S = 0.05
RETRY_S = 3.0


def run_when_possible(probes: Probes, files: Files, clock: Clock) -> SelfTest:
    """Return the test's result; raises HostError if there is none within WAIT_S.

    This waits for another run, and for an Engine that is restarting.
    """
    probes.timeout_factor = TIMEOUT_FACTOR
    failure = HostError("start", "the self-test", "another one has not ended")
    for _ in polling.attempts(clock, interval_s=LOCK_INTERVAL_S, timeout_s=WAIT_S):
        try:
            with files.try_lock(paths.SELF_TEST_LOCK) as is_ours:
                if is_ours:
                    return _run(probes, files)
        except HostError as error:
            failure = error
            clock.wait(RETRY_S)
    raise failure


def find_causes(facts: Facts) -> list[Finding]:
    """Return the findings that explain a failed container; [] if it now works, or that is muted.

    Raises HostError if these facts do not show whether it works.
    """
    from nodeagent.diagnose import diagnose, judge

    # The node is ready, so its faults are not excused as those of a node that is coming up.
    facts = Facts({**facts.sources, judge.PROGRESS.name: {}}, facts.unknown)
    tested = diagnose.diagnose(facts, only=TESTED)
    if not tested.count("fail", "warn"):
        if tested.count("unknown", "converging", "skipped", "crash") and not tested.count("muted"):
            raise HostError("finish", "the self-test", "the node is changing, or too busy")
        return []
    results = diagnose.diagnose(facts, only=CAUSES).results
    if any(each.status == "muted" and "use.network" in _explained_by(each) for each in results):
        return []
    failures = [each for each in results if each.status == "fail"]
    failures = failures or [each for each in tested.results if each.is_fault]
    return [each.finding for each in failures if each.finding and each.check is failures[0].check]


def _explained_by(result: Result) -> tuple[str, ...]:
    return result.finding.explains if result.finding else ()


def _run(probes: Probes, files: Files) -> SelfTest:
    """Run the test unless it has passed under the present conditions, and record the result."""
    context = Context(probes)
    conditions = _read_conditions(context)
    recorded = SelfTest.parse(files.read(paths.SELF_TEST))
    if recorded is not None and recorded.has_passed_under(conditions):
        return recorded
    result = SelfTest(conditions)
    outcome = context.probes.run_container(network.TIMEOUT_S, network.choose_targets(context))
    if outcome is None:
        raise HostError("start", "a container", "the Engine has stopped")
    if outcome != ContainerRun(stage="end") or find_narrow_paths(context):
        from nodeagent.diagnose import diagnose  # the import takes as long as a healthy node's test

        facts = diagnose.collect_facts(Context(probes, is_self_test=True), wait_for_all=True)
        findings = find_causes(facts)
        result = replace(
            result,
            cause="; ".join(each.cause for each in findings),
            public_cause="; ".join(each.cause for each in findings if each.is_public),
            evidence=tuple(dict.fromkeys(line for each in findings for line in each.evidence)),
            fix=tuple(dict.fromkeys(str(fix) for each in findings for fix in each.fix)),
        )
    _record(result, recorded, files)
    return result


def _read_conditions(context: Context) -> Conditions:
    if not context.is_active(paths.ENGINE_UNIT):  # a request would start it
        raise HostError("start", "a container", "the Engine is not running")
    answer = context.probes.get(f"unix:{paths.ENGINE_SOCKET}:/version", timeout_s=5.0).body
    return Conditions(
        node=short_hostname(context.probes.hostname()),
        engine=str(answer.get("Version", "")) if isinstance(answer, dict) else "",
        kernel=context.read_text(paths.KERNEL_RELEASE).strip(),
        has_peers=bool(context.cached(known_peers)),
    )


def _record(result: SelfTest, recorded: SelfTest | None, files: Files) -> None:
    """Write the result for the agent, and show a failure in the journal and at login."""
    if result.cause:
        lines = wrap_paragraph(f"nodeagent: {FAILED}: {result.cause}", LOGIN_COLUMNS)
        lines += result.details(LOGIN_COLUMNS, LOGIN_COLUMNS)
        text = "\n".join([*lines, "  For details: sudo nodeagent diagnose"])
        if result != recorded:
            log.warning("%s: %s", FAILED, "; ".join([result.cause, *result.fix]))
        files.write(paths.LOGIN_MESSAGE, f"\n{text}\n\n", 0o644)
    else:
        files.remove(paths.LOGIN_MESSAGE)
    files.write(paths.SELF_TEST, json_records.dump(result), 0o600)
